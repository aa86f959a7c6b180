# shellcheck shell=bash
# Sourced by the scripts beside it: the one virtual environment they share, and how it is made.
#
#   ROOT                 the repository's root, absolute
#   VENV                 its virtual environment: $GRADKV_VENV, or else $ROOT/.venv
#   make_venv EXTRA...   installs the package with these extras of pyproject.toml; does nothing where they are up to date
#   make_test_venv       installs what the quick tests need, with PyTorch's CPU build unless there is a PyTorch
#   make_slow_test_venv  adds what the other tests need
#   pip_install ...      installs with the environment's uv if it has one, or else with pip, and shows that it works
#   find_compiler        exports CXX and CC: the paths of a C++ and a C compiler, without arguments
#
# The interpreter is $PYTHON where that is set, else that of .python-version, else python3 if it is 3.14 or later.
# Installations follow the constraints file $GRADKV_CONSTRAINTS where that is set, as it is under .ci/run.

ROOT="$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd -P)"
VENV="${GRADKV_VENV:-$ROOT/.venv}"
TORCH_VERSION=2.16.0 # a release that does not change under the tests
# For scripts/with-fake-cuda, which needs the headers of the last two.
CUDA_PACKAGES=("torch==$TORCH_VERSION" 'nvidia-cuda-crt==13.2.*' 'nvidia-cuda-cccl==13.*')
# For scripts/with-fake-cupy: CuPy, its dependencies except NumPy, and CUDA's headers. NVRTC comes with the extra `test`.
# Those without an exact version are dependencies of PyTorch's CUDA build too, so the constraints have them.
CUPY_PACKAGES=(
    cupy-cuda13x==14.3.0 cuda-core==1.3.1 nvmath-python==1.1.0 'cuda-bindings==13.*' 'cuda-pathfinder==1.*'
    'nvidia-cuda-runtime==13.2.*' 'nvidia-cuda-crt==13.2.*' 'nvidia-cuda-cccl==13.*'
)
unset PYTHONDONTWRITEBYTECODE # else every process compiles every module anew

# A name on PATH may be a stub that does not run, and Debian ships Pythons without ensurepip: try, do not trust.
_usable_python() {
    "$1" -c 'import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 14))' >/dev/null 2>&1
}

_find_python() {
    local candidate
    for candidate in ${PYTHON:+"$PYTHON"} "python$(<"$ROOT/.python-version")" python3; do
        if _usable_python "$candidate"; then
            printf '%s\n' "$candidate"
            return
        fi
    done
    echo "No Python 3.14 or later with the venv module on PATH. Install one, or set PYTHON=/path/to/python3.14" >&2
    return 1
}

# What an installation was made from: a change of any of it makes it stale. An editable install holds ROOT.
_stamp() {
    printf '%s\n' "$ROOT"
    cksum <"$ROOT/pyproject.toml"
    cksum <"$ROOT/setup.py"
    grep -s '^__version__' "$ROOT/kvstore/__init__.py" || true
    _constraints_stamp
}

_constraints_stamp() {
    [[ -z ${GRADKV_CONSTRAINTS:-} ]] || cksum <"$GRADKV_CONSTRAINTS"
}

# Whether the file $1 begins with the stamp $2. So an installation with constraints also serves a run without them.
_has_stamp() {
    [[ -f $1 && "$(<"$1")" == "$2"* ]]
}

_make_empty_venv() {
    local python
    # pip is the last thing that venv makes; python is a link that dangles once its interpreter is removed.
    if [[ ! -x "$VENV/bin/python" || ! -x "$VENV/bin/pip" ]]; then
        python="$(_find_python)"
        "$python" -m venv --clear "$VENV"
    elif ! _usable_python "$VENV/bin/python"; then # It may hold packages of the user's own, so it is not cleared.
        echo "$VENV needs Python 3.14 or later. Delete it, or set GRADKV_VENV to a new directory" >&2
        return 1
    fi
}

make_venv() {
    local stamp extra missing=()
    stamp="$(_stamp)"
    for extra in "$@"; do
        if [[ ! -x "$VENV/bin/python" ]] || ! _has_stamp "$VENV/stamp-$extra" "$stamp"; then
            missing+=("$extra")
        fi
    done
    if [[ ${#missing[@]} == 0 ]]; then
        return
    fi
    echo "Installing the dependencies for ${missing[*]} into $VENV (first run only)" >&2
    _make_empty_venv
    pip_install -e "$ROOT[$(IFS=, && echo "${missing[*]}")]"
    for extra in "${missing[@]}"; do
        printf '%s\n' "$stamp" >"$VENV/stamp-$extra"
    done
}

pip_install() {
    # A path instead of the import hook of setuptools, which more than doubles the startup time of Python.
    local options=(--quiet --python "$VENV/bin/python" --config-settings-package gradkv:editable_mode=compat)
    options+=(${GRADKV_CONSTRAINTS:+--constraint "$GRADKV_CONSTRAINTS" --build-constraint "$GRADKV_CONSTRAINTS"})
    if [[ ! -x "$VENV/bin/uv" ]] || ! "$VENV/bin/uv" pip install "${options[@]}" "$@"; then
        _pip "$@"
    fi
}

_pip() {
    local log status=0 progress
    log="$(mktemp "$VENV/pip.log.XXXXXX")" # two may run at once
    _show_progress "$log" &
    progress=$!
    # Python compiles a module when it is first imported: most of what is installed here never is.
    "$VENV/bin/python" -m pip install --disable-pip-version-check --progress-bar off --no-compile \
        ${GRADKV_CONSTRAINTS:+--constraint "$GRADKV_CONSTRAINTS"} "$@" >"$log" 2>&1 || status=1
    kill "$progress" || true
    if [[ -t 2 ]]; then
        printf '\r\033[K' >&2
    fi
    if [[ $status != 0 ]]; then
        cat "$log" >&2
    fi
    rm -f -- "$log"
    return "$status"
}

# pip prints hundreds of lines, then nothing for a minute: the time and its latest line, every second in one place on a
# terminal, every ten seconds elsewhere. Ends with the script, should that be interrupted.
_show_progress() {
    local seconds=0
    while sleep 1 && kill -0 $$ 2>/dev/null; do
        ((seconds += 1))
        if [[ -t 2 ]]; then
            printf '\r\033[K%4d s  %.70s' "$seconds" "$(tail -n 1 "$1")" >&2
        elif ((seconds % 10 == 0)); then
            printf '%4d s  %.110s\n' "$seconds" "$(tail -n 1 "$1")" >&2
        fi
    done
}

# uv installs in a fifth of pip's CPU time, but does not read pip's settings, which may say where PyTorch's CPU build is.
# PyTorch's own index has that build too: it is a tenth of the size of the one that PyPI has for Linux.
make_test_venv() {
    local torch=""
    _make_empty_venv
    if ! "$VENV/bin/python" -c 'import importlib.metadata as installed; installed.version("torch")' 2>/dev/null; then
        echo "Installing PyTorch's CPU build into $VENV (first run only)" >&2
        _pip --no-deps --retries 1 "torch==$TORCH_VERSION" --extra-index-url https://download.pytorch.org/whl/cpu &
        torch=$!
    fi
    [[ -x "$VENV/bin/uv" ]] || _pip uv
    make_venv test demo
    [[ -z $torch ]] || wait "$torch"
    make_venv torch test-torch
}

make_slow_test_venv() {
    make_venv jax docs ray huggingface lightning trl test-8bit test-notebook test-search
}

# The tests of the C API need a C and a C++ compiler. Where none is installed, pip brings both.
find_compiler() {
    if ! CXX="$(_first_that_runs ${CXX:+"$CXX"} g++ clang++ c++ "$VENV/bin/zig-c++")" ||
        ! CC="$(_first_that_runs ${CC:+"$CC"} gcc clang cc "$VENV/bin/zig-cc")"; then
        echo "No C and C++ compiler on PATH: installing ziglang into $VENV" >&2
        pip_install ziglang
        CXX="$(_zig c++)"
        CC="$(_zig cc)"
    fi
    export CXX CC
}

_first_that_runs() {
    local candidate
    for candidate in "$@"; do
        if "$candidate" --version >/dev/null 2>&1; then
            command -v "$candidate"
            return
        fi
    done
    return 1
}

# Writes a program that is zig's compiler for a language, and prints its path.
_zig() {
    # shellcheck disable=SC2016  # the text is a script; it is expanded when it runs
    printf '#!/bin/sh\nexec "$(dirname -- "$0")/python" -m ziglang %s "$@"\n' "$1" >"$VENV/bin/zig-$1"
    chmod +x "$VENV/bin/zig-$1"
    printf '%s\n' "$VENV/bin/zig-$1"
}
