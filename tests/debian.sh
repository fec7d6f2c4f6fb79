# shellcheck shell=sh
# Functions that fetch packages of any release of Debian into the current folder, by the mirror that this machine uses.
#
# That needs no root: apt has lists and caches of its own there.

# Runs a command, and shows its output only if it fails.
quietly() {
    "$@" >log 2>&1 || { cat log >&2 && exit 1; }
}

# apt-get, with the source that `debian_source` has chosen.
debian_apt() {
    quietly apt-get -qq -o Dir::Etc::sourcelist="$PWD/sources.list" -o Dir::Etc::sourceparts=/dev/null -o Dir::State::lists="$PWD/lists" \
        -o Dir::Cache="$PWD/cache" -o APT::Sandbox::User="$(id -un)" "$@"
}

# Arguments: deb or deb-src, and a release.
debian_source() {
    # shellcheck disable=SC2016 # apt expands it
    mirror=${DEBIAN_MIRROR:-$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep -E '/debian(\.list)?/?$' | head -n 1)}
    if [ -z "$mirror" ]; then
        echo "apt knows no mirror of Debian: set DEBIAN_MIRROR" >&2
        exit 1
    fi
    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    signed=
    if [ -e "$keyring" ]; then signed="[signed-by=$keyring] "; fi
    mkdir -p lists/partial cache/archives/partial
    echo "$1 $signed$mirror $2 main" >sources.list
    debian_apt update
}
