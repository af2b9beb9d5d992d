"""`mpitrain submit`: from a configuration and a site's profile to a batch script in the queue.

    plan      what the script holds: values, checked; pure
    restarts  which jobs can restart their ranks and replace nodes
    render    the templates of jobs/, with or without their reasons
    reply     finds the job's id in what the scheduler prints
    toml      reads the files that hold it
    main      the command: print, or submit

It runs in front of the ranks and may be slow to import; no rank imports it.
"""
