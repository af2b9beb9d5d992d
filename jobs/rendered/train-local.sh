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
# Signals reach this shell only: the file `stop` asks all ranks to save after the same step.
create() { rm -f "$1" && (set -C && printf '%s\n' "${@:2}" > "$1"); }
replace() { create "$run_dir/.$1" "${@:2}" && mv -f "$run_dir/.$1" "$run_dir/$1"; }
sigterm="ended by SIGTERM"
stop_asked() { [[ -f $run_dir/stop ]] && ! grep -qxE "requeue|$sigterm" "$run_dir/stop"; }
ask() { stop_asked || replace stop "$@" || true; }
trap 'ask stop cancelled' INT TERM
read_outcome() {
    outcome="" why=""
    [[ ! -f $run_dir/outcome ]] || { read -r outcome; read -r why; } < "$run_dir/outcome" || true
}
set_outcome() { outcome=$1 why=$2 && replace outcome "$1" "$2" || true; }

rm -f "$run_dir/stop" "$run_dir/outcome"

restart_options=()
if ((max_restarts > 0)); then
    restart_options=(--max-restarts "$max_restarts")
    [[ -z $standby ]] || restart_options+=(--standby "$standby")
fi

restart_options+=(--keep-stop)
restarts=0
export MPITRAIN_REQUEUED=no
while true; do
    rm -f "$run_dir/outcome"
    code=76
    if ! stop_asked; then
        "$python" -m mpitrain launch -n "$ranks" \
            ${restart_options[@]+"${restart_options[@]}"} \
            --run-dir "$run_dir" "${program[@]}" &
        launched=$!
        while kill -0 "$launched" 2> /dev/null; do
            wait "$launched" || true
        done
        code=0
        wait "$launched" || code=$?
    fi

    set +e
    # The file decides: an exit code may be one rank's of many. It is missing if the launcher is lost.
    read_outcome
    if [[ $outcome == "done" ]] && ((code != 0 && code != 124)); then  # the program failed afterwards
        rm -f "$run_dir/outcome"
        outcome=""
    fi
    if [[ -z $outcome ]]; then
        why="no outcome was left, exit code $code"
        case $code in
            0) set_outcome "done" "$why" ;;
            75) set_outcome requeue "$why" ;;
            76) set_outcome stop "asked to stop" ;;
            *) if ((code > 0 && code < 128)); then set_outcome failed "$why"; else outcome=lost; fi ;;
        esac
        if [[ $outcome == lost && $(tail -n 3 "$run_dir/starts" 2> /dev/null | uniq -c) =~ ^\ *3\  ]]; then
            set_outcome stop "lost three times after the same step"
        fi
    fi
    if [[ $outcome == requeue || $outcome == lost ]]; then
        if stop_asked; then
            set_outcome stop "asked to stop; $why"
        elif [[ -f $run_dir/stop ]] && grep -qxF "$sigterm" "$run_dir/stop"; then
            set_outcome stop "$sigterm; $why"
        fi
    fi
    result=$outcome${why:+: $why}
    echo "$(date +%FT%T) outcome: ${result/#stop: asked to stop/stopped on request}"

    case $outcome in
        done) exit 0 ;;
        requeue | lost) ((++restarts <= max_requeues)) || exit 76 ;;
        stop) exit 76 ;;
        *) exit "$((code ? code : 1))" ;;
    esac
    stop_asked || rm -f "$run_dir/stop"
    MPITRAIN_REQUEUED=yes
done
