#!/bin/bash
# Throwaway containers, behind as much of the command lines of docker and apptainer as tests use:
#   container.sh FOLDER PYTHON_PREFIX run|exec|cp|inspect|rm|instance ...
# An image is a folder, which appears at /workspace. Like real ones, a container outlives its maker.
set -eu
all=$1 prefix=$2 verb=$3
shift 3
if [ "$verb" = instance ]; then verb=$1 && shift; fi
if [ "$verb" = list ]; then
	echo "{\"instances\": [$(find "$all"/* -prune -printf '{"instance": "%f"},'){}]}" && exit
fi
binds=() user=0
while [[ $1 == -* ]]; do
	case $1 in
	-d | -i | -f | --init | --rm | --fakeroot) shift && continue ;;
	--name) name=$2 ;;
	--bind) binds+=(--bind "${2%%:*}" "${2#*:}") ;;
	--user) user=$2 ;;
	esac
	shift 2
done

# Only this container has the folder /in-NAME, so a reused pid never leads to the host.
pid_of() {
	local pid
	pid=$(grep -soP '"child-pid": \K\d+' "$all/$1/info") && [ -d "/proc/$pid/root/in-$1" ] &&
		echo "$pid" && return
	echo "No such container: $1" >&2
	return 1
}

start() {
	local here=$all/$1
	mkdir -p "$here"/{upper,work,root/{"in-$1",root,tmp}}
	chmod 1777 "$here/root/tmp"
	[[ $prefix == /usr* ]] || binds+=(--ro-bind "$prefix" "$prefix")
	for top in /usr /bin /sbin /lib /lib64; do
		if [ -L $top ]; then
			binds+=(--symlink "$(readlink $top)" $top)
		elif [ -d $top ]; then
			binds+=(--overlay-src $top --tmp-overlay $top)
		fi
	done
	# Until it says so, its root is still the host's.
	read -r ready < <(
		setsid -f bwrap --unshare-pid --unshare-ipc --as-pid-1 --info-fd 3 --bind "$here/root" / \
			--proc /proc --dev /dev --ro-bind /etc /etc \
			--overlay-src "$2" --overlay "$here/upper" "$here/work" /workspace "${binds[@]}" \
			/bin/sh -c 'echo ready; exec sleep 600' 3>"$here/info" 2>&1 </dev/null
	)
	[ "$ready" = ready ] || { echo "$ready" >&2 && exit 1; }
}

enter() {
	pid=$(pid_of "$1")
	exec nsenter -t "$pid" -m -p -i -r -S "$user" -G "$user" \
		env -i -C "/in-$1" PATH="/usr/bin:/bin" HOME=/root "${@:2}"
}

case $verb in
run) start "$name" "$1" ;;
start) start "$2" "$1" ;;
exec) enter "${1#instance://}" "${@:2}" ;;
inspect) pid_of "$1" >/dev/null && printf 'true\timage\n' ;;
cp)
	if [[ $1 == /* ]]; then enter "${2%%:*}" dd status=none "of=${2#*:}" <"$1"; fi
	enter "${1%%:*}" cat "${1#*:}" >"$2"
	;;
rm | stop)
	if pid=$(pid_of "$1" 2>/dev/null); then
		kill -9 "$pid"
		while grep -qs '^State:.[^Z]' "/proc/$pid/status"; do sleep 0.005; done
	fi
	rm -rf --one-file-system "${all:?}/${1:?}"
	;;
esac
