name: Bug report
description: A wrong result, a crash, a hang or an unclear error
labels: [bug]
body:
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the whole error. For a hang, add the output of `mpitrain jobs why RUN`.
    validations:
      required: true
  - type: textarea
    id: reproduce
    attributes:
      label: How to reproduce it
      description: >-
        The command or batch script, the numbers of nodes and ranks, and a short program.
        The files in jobs/examples are a good start.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of mpitrain doctor
      description: >-
        Run `mpitrain doctor` in the job's environment. With several nodes or GPUs, also run
        `mpitrain launch -m mpitrain doctor --mpi` in a job. Remove any host names and paths that
        you do not want to publish.
      render: text
    validations:
      required: true
