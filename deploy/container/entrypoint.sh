#!/bin/sh
# The image's entry point: runs a command of Rostra with the paths and environment variables of Consul's image.
set -eu

data_dir=${CONSUL_DATA_DIR:-/consul/data}
config_dir=${CONSUL_CONFIG_DIR:-/consul/config}
is_dev=

fail() {
    echo "Error: $*" >&2
    exit 1
}

# Exit unless the data directory is usable. The arguments are the command's flags, which may name another directory.
check_data_dir() {
    previous=
    for argument; do
        case $previous in -data-dir | --data-dir) data_dir=$argument ;; esac
        case $argument in
            -data-dir=* | --data-dir=*) data_dir=${argument#*=} ;;
            -dev | --dev | -dev=true) is_dev=yes ;;
        esac
        previous=$argument
    done
    [ -z "$is_dev" ] || return 0  # a development agent stores nothing
    for name in raft serf checkpoint-signature; do
        if [ -e "$data_dir/$name" ]; then
            fail "$data_dir holds Consul's data ($name), which Rostra cannot read. Nothing was changed." \
                "Mount an empty volume, and copy the data from the running Consul: see docs/get-started/migrate.md"
        fi
    done
    if [ -e "$data_dir" ] && [ ! -w "$data_dir" ]; then
        fail "user $(id -u) cannot write to $data_dir. Mount it read-write, and run" \
            "\`chown -R $(id -u):$(id -g)\` on it, use a named volume, or start the container as root with" \
            "CONSUL_UID=$(id -u)"
    fi
}

# Print an address template for the first IPv4 address of an interface.
address_of() {
    printf '{{ GetAllInterfaces | include "name" "^%s$" | include "type" "IPv4" | attr "address" }}' "$1"
}

# Succeed if the word names a program, and no command of Rostra. Some words, such as `watch`, are both.
is_other_program() {
    command -v -- "$1" > /dev/null || return 1
    consul "$1" -h > /dev/null 2>&1 && return 1
    [ $? = 127 ]
}

case ${1:-} in
    rostra | consul) shift ;;
    agent | init | '') ;;
    sh | bash | */*) exec "$@" ;;
    *) if is_other_program "$1"; then exec "$@"; fi ;;
esac

case ${1:-} in
    agent | init) ;;
    *) exec consul "$@" ;;
esac

command=$1
shift
check_data_dir "$@"

# Docker creates a missing bind mount for root. Give it to the requested user, and start again as that user.
if [ "$(id -u)" = 0 ] && [ "${CONSUL_UID:-0}" != 0 ] && [ -z "${CONSUL_DISABLE_PERM_MGMT+set}" ]; then
    user=$CONSUL_UID
    group=${CONSUL_GID:-1000}
    unset CONSUL_UID
    # That user could not read data that root has written.
    if [ -z "$(find "$data_dir/" -maxdepth 1 -name format -user 0 2> /dev/null)" ]; then
        if [ -z "$is_dev" ]; then
            mkdir -p "$data_dir"
            chown -h "$user:$group" "$data_dir"
        fi
        [ "$command" = agent ] || chown -h "$user:$group" "$config_dir"
        exec setpriv "--reuid=$user" "--regid=$group" --clear-groups sh "$0" "$command" "$@"
    fi
    echo "Warning: running as root, which owns the data. To change that, run \`chown -R $user:$group $data_dir\`" >&2
fi

# These flags come first, so that the caller's own flags override them.
if [ "$command" = agent ]; then
    if [ -n "${CONSUL_BIND:-}" ]; then
        set -- "$CONSUL_BIND" "$@"
    elif [ -n "${CONSUL_BIND_INTERFACE:-}" ]; then
        set -- "-bind=$(address_of "$CONSUL_BIND_INTERFACE")" "$@"
    fi
    if [ -n "${CONSUL_CLIENT:-}" ]; then
        set -- "$CONSUL_CLIENT" "$@"
    elif [ -n "${CONSUL_CLIENT_INTERFACE:-}" ]; then
        set -- "-client=$(address_of "$CONSUL_CLIENT_INTERFACE")" "$@"
    fi
    if [ -n "${CONSUL_LOCAL_CONFIG:-}" ]; then
        # The configuration directory is often mounted read-only.
        file=$(mktemp -d)/CONSUL_LOCAL_CONFIG.json || fail "CONSUL_LOCAL_CONFIG needs a writable /tmp: add --tmpfs /tmp"
        (umask 077 && printf '%s\n' "$CONSUL_LOCAL_CONFIG" > "$file")
        unset CONSUL_LOCAL_CONFIG  # it may hold secrets, and script checks inherit the environment
        set -- "-config-file=$file" "$@"
    fi
fi
# A directory that is read twice would define each service twice.
case " $* " in
    *-config-dir[=\ ]"$config_dir "* | *-config-dir[=\ ]"$config_dir/ "*) ;;
    *) set -- "-config-dir=$config_dir" "$@" ;;
esac
exec consul "$command" "-data-dir=$data_dir" "$@"
