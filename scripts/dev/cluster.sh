#!/usr/bin/env bash
# Start the cluster of a topology file on this machine, until Ctrl-C. This script only calls `nokv cluster up`.
#
#   scripts/dev/cluster.sh [--config raft_config.example.json] [--db artifacts/cluster] [OPTION of nokv cluster up...]
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
export PYTHONPATH="$here${PYTHONPATH:+:$PYTHONPATH}"

python=${PYTHON:-}
if [[ -z $python ]]; then
  if [[ -x $here/.venv/bin/python ]]; then python=$here/.venv/bin/python; else python=python3; fi
fi

# A later option replaces an earlier one.
exec "$python" -m nokv.cli cluster up --config "$here/raft_config.example.json" --db artifacts/cluster "$@"
