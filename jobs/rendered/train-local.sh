#!/usr/bin/env bash
# Train on this machine, without a batch system; start again after a rank was lost.
# Rendered from jobs/local/mpirun.sh.j2.
set -euo pipefail

python=.venv/bin/python
run_dir=runs/train_text
program=(jobs/train_text.py --steps 20000 --out "$run_dir")
ranks=2
max_restarts=0  # how often the ranks are restarted inside the job after one is lost
standby=''  # with restarts: modules that the next ranks import ahead, such as torch,torch._dynamo
max_requeues=1000
# ------------------------------------------------------------------------------------------------

mkdir -p "$run_dir"
rm -f "$run_dir/stop"
# Signals reach this shell only: the file asks all ranks to save after the same step.
create() { rm -f "$1" && (set -C && printf '%s\n' "${@:2}" > "$1"); }
ask() { create "$run_dir/.stop" "$1" "$2" && mv -f "$run_dir/.stop" "$run_dir/stop"; }
trap 'ask stop cancelled' INT TERM

restart_options=()
if ((max_restarts > 0)); then
    restart_options=(--max-restarts "$max_restarts")
    [[ -z $standby ]] || restart_options+=(--standby "$standby")
fi

restarts=0
while true; do
    rm -f "$run_dir/outcome"
    "$python" -m mpitrain launch -n "$ranks" \
        ${restart_options[@]+"${restart_options[@]}"} \
        --run-dir "$run_dir" "${program[@]}" &
    launched=$!
    while kill -0 "$launched" 2> /dev/null; do
        wait "$launched" || true
    done
    code=0
    wait "$launched" || code=$?

    # The file decides: an exit code may be one rank's of many. Without it, the launcher itself is lost.
    outcome=lost why="no outcome was left, exit code $code"
    if [[ -s $run_dir/outcome ]]; then
        { read -r outcome; read -r why; } < "$run_dir/outcome" || true
    elif ((code > 0 && code < 128)); then
        outcome=failed
    elif [[ $(tail -n 3 "$run_dir/starts" 2> /dev/null | uniq -c) =~ ^\ *3\  ]]; then
        outcome=stop why="lost three times after the same step"
    fi
    echo "$(date +%FT%T) outcome: $outcome: $why"

    case $outcome in
        done) exit 0 ;;
        requeue | lost) ((++restarts <= max_requeues)) || exit 76 ;;
        stop) exit 76 ;;
        *) exit "$((code ? code : 1))" ;;
    esac
done
