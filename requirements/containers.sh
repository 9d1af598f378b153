#!/usr/bin/env bash
# Installs Podman, gVisor and the image localhost/terminal:1 in the folder $1, and nothing outside it.
# Needs Debian 12, root and micromamba. `make test-terminal` runs it.
set -euo pipefail
mkdir -p "$1" && cd "$1"
rm -rf apt bin gvisor images podman rootfs

# runc, because crun refuses hybrid cgroups.
micromamba create --quiet --yes --prefix "$PWD/podman" -c conda-forge podman runc slirp4netns &

# apt gets its own sources and state. It takes nothing for installed, so it downloads a whole system.
mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Release: bookworm' | sed -n 1p)
mkdir -p apt/{lists,archives}/partial
touch apt/status
printf 'deb %s %s main\n' "$mirror" bookworm "$mirror" bookworm-backports >apt/sources.list
apt=(apt-get -qq -o APT::Sandbox::User=root -o Dir::Cache="$PWD/apt" -o Dir::State="$PWD/apt"
	-o Dir::State::status="$PWD/apt/status" -o Dir::Etc::SourceList="$PWD/apt/sources.list"
	-o Dir::Etc::SourceParts=-)
"${apt[@]}" update

# Bookworm's own gVisor cannot checkpoint a sandbox and leave it running.
(cd apt && "${apt[@]}" download runsc/bookworm-backports && dpkg-deb --extract runsc_*.deb ../gvisor)

"${apt[@]}" install --download-only --no-install-recommends '?essential' usr-is-merged asciinema curl \
	gcc git jq libc6-dev make mawk netbase nginx procps python3-pip python3-venv redis-server sqlite3 tmux

# Unpacking is several times faster than installing. The chroot below does what matters of the rest.
mkdir -p rootfs/usr/{bin,sbin,lib,lib64} rootfs/app
ln -s usr/{bin,sbin,lib,lib64} rootfs
for package in apt/archives/*.deb; do
	dpkg-deb --fsys-tarfile "$package" |
		tar -xC rootfs --keep-directory-symlink --exclude=./usr/share/{doc,info,locale,man} --exclude='*lto-dump*'
done
env -i PATH=/usr/sbin:/usr/bin chroot rootfs bash -e <<'END'
cp /usr/share/base-passwd/passwd.master /etc/passwd
cp /usr/share/base-passwd/group.master /etc/group
cp /usr/share/base-files/profile /usr/share/libc-bin/nsswitch.conf /etc
mkdir -p /opt /srv /usr/local/bin /var/lib/dpkg/{info,updates}
touch /var/lib/dpkg/status
ln -s mawk /usr/bin/awk
ln -s gcc /usr/bin/cc
ln -s which.debianutils /usr/bin/which
ldconfig
python3 -c 'import asciinema.__main__, http.server, pip._internal.commands.install, sqlite3, unittest, venv'
END

wait $!
mkdir bin && ln -s ../podman/bin/{podman,runc,slirp4netns} ../gvisor/usr/bin/runsc bin
# Each test session begins with a copy of the store `images`.
printf '[engine]\nlock_type="file"\nevents_logger="none"\n' >apt/containers.conf
tar -cC rootfs . | PATH=$PWD/podman/bin:$PATH CONTAINERS_CONF=apt/containers.conf \
	PODMAN_IGNORE_CGROUPSV1_WARNING=1 unshare --net --mount podman --root "$PWD/images" \
	--runroot "$PWD/apt/run" --tmpdir "$PWD/apt/tmp" --network-config-dir "$PWD/apt/networks" \
	--storage-driver overlay --runtime runc --cgroup-manager cgroupfs \
	import --quiet --signature-policy podman/etc/containers/policy.json --change WORKDIR=/app \
	--change 'ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin' - localhost/terminal:1
rm -rf apt
