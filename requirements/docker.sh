#!/usr/bin/env bash
# Installs Debian's Docker Engine in the folder $1, and nothing outside it. Needs Debian 12.
# `make test-docker` runs it.
set -euo pipefail
mkdir -p "$1" && cd "$1"
rm -rf apt engine

mkdir -p apt/lists/partial
apt=(apt-get -qq -o APT::Sandbox::User=root -o Dir::Cache="$PWD/apt" -o Dir::State::lists="$PWD/apt/lists")
"${apt[@]}" update
(cd apt && "${apt[@]}" download containerd docker.io libdevmapper1.02.1 runc tini)
for package in apt/*.deb; do
	dpkg-deb --extract "$package" engine
done
rm -rf apt
