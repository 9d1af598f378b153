#!/usr/bin/env bash
# Unpacks User-Mode Linux and the NFS tools in the folder $1. Installing them would start an NFS server
# on this machine. Needs Debian 12. `make test-nfs` runs it.
set -euo pipefail
rm -rf "$1" && mkdir -p "$1"/apt/lists/partial && cd "$1"

apt=(apt-get -qq -o APT::Sandbox::User=root -o Dir::Cache="$PWD/apt" -o Dir::State::lists="$PWD/apt/lists")
"${apt[@]}" update
(cd apt && "${apt[@]}" download user-mode-linux nfs-kernel-server kmod libtirpc3 libwrap0)
for package in apt/*.deb; do
	dpkg-deb --extract "$package" .
done
rm -rf apt

# This is where modprobe looks for them.
ln -s ../usr/lib/uml/modules lib/modules
