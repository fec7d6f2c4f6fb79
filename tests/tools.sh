#!/bin/sh
# tools.sh PROGRAM...: links programs that Debian lacks into tests/.venv/bin. They are conda-forge's builds, or those on PATH where
# micromamba is missing. Exits with 69 (EX_UNAVAILABLE) if neither is there.
set -eu
venv=$(cd "$(dirname "$0")" && pwd)/.venv

mkdir -p "$venv/bin"
for program in "$@"; do
    if [ -x "$venv/bin/$program" ]; then continue; fi
    case $program in
        helm) package=kubernetes-helm=4 ;;
        kube-apiserver) package=kubernetes-server ;;
        kubectl) package=kubernetes-client ;;
        *) package=$program ;;
    esac
    if command -v micromamba >/dev/null; then
        echo "installing $package"
        micromamba create --yes --quiet --prefix "$venv/$program" --override-channels --channel conda-forge "$package"
        ln -sf "../$program/bin/$program" "$venv/bin/$program"
    elif path=$(command -v "$program"); then
        ln -sf "$path" "$venv/bin/$program"
    else
        echo "missing: $program; install it, or micromamba" >&2
        exit 69
    fi
done
