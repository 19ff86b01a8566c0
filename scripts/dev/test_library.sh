#!/usr/bin/env bash
# Runs the tests of the engine, shared directories, the cache and asyncio with an interpreter that has NoKV installed.
# It needs no extra and no other program, so it suits every wheel. Usage: test_library.sh PYTHON [PYTEST ARGUMENTS]
set -euo pipefail
cd "$(dirname "$0")/../.."
python=$1
shift
"$python" -m pip install --quiet --disable-pip-version-check \
  pytest pytest-asyncio pytest-timeout pytest-xdist hypothesis google-crc32c diskcache cloudpickle msgspec

folders=(tests/model tests/crash tests/shared tests/cache tests/unit/engine tests/unit/aio)
# Files that match this are left out. They need the servers, or features of Linux or glibc.
foreign='^from nokv\.(cli|server|multiraft|_ext\.cluster)'
[ "$(uname)" = Linux ] || foreign+='|/proc|fadvise|fallocate|sched_|RLIMIT_(AS|NPROC)'
getconf GNU_LIBC_VERSION >/dev/null 2>&1 || foreign+='|LD_PRELOAD|strace|"mount"'
ignored=()
for file in $(grep -rlE --include='test_*.py' "$foreign" "${folders[@]}"); do ignored+=("--ignore=$file"); done

# A test that imports a module of the servers must not enable the GIL for all later ones.
if "$python" -VV | grep -q free-threading; then export PYTHON_GIL=0; fi
exec "$python" -m pytest -m "not long or counted" -k "not gunicorn" "${ignored[@]}" "${folders[@]}" "$@"
