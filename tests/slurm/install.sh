#!/bin/bash
# Install what a Slurm on emulated nodes needs; root only. Fails if it cannot.
#
# That is Debian 12's Slurm 22.05 and, unless TEST_SLURM=22.05, Debian 13's 24.11 in its own folder.
# The newer one is unpacked with all its libraries, the C library too, and its programs are pointed
# at those. LD_LIBRARY_PATH would reach the jobs, which must keep the libraries of this machine.
set -euo pipefail
[ "$(id -u)" = 0 ] || { echo "Slurm on emulated nodes needs root" >&2; exit 1; }
folder=/opt/mpitrain-slurm-24.11
"$(dirname "$0")/../install.sh" slurm-wlm slurmctld slurmd munge libpmix-dev iproute2 iptables \
    shellcheck patchelf
[ "${TEST_SLURM:-}" != 22.05 ] && [ ! -e $folder/complete ] || exit 0

rm -rf $folder
mkdir -p $folder/apt/{lists,archives}/partial
cd $folder
touch apt/status  # nothing counts as installed, so apt fetches every dependency
mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI) $(RELEASE)' |
    awk '$2 == "bookworm" && !found++ {print $1}')
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" > apt/sources
apt=(apt-get -q -o Dir::Etc::SourceList=$folder/apt/sources -o Dir::Etc::SourceParts=-
    -o Dir::State::Lists=$folder/apt/lists -o Dir::State::status=$folder/apt/status
    -o Dir::Cache=$folder/apt)
"${apt[@]}" update
"${apt[@]}" install -y --download-only --no-install-recommends slurmctld slurmd slurm-client adduser
for package in apt/archives/{lib,slurm,zlib}*.deb; do dpkg-deb --extract "$package" .; done
rm -r apt

for daemon in usr/sbin/slurm*-wlm; do mv "$daemon" "${daemon%-wlm}"; done  # each goes by its name
libraries=$(echo $folder/usr/lib/*-linux-gnu)
for program in usr/bin/s* usr/sbin/slurm*; do
    [ ! -L "$program" ] && loader=$(patchelf --print-interpreter "$program" 2> /dev/null) || continue
    # Unlike RUNPATH, RPATH also holds for the libraries that plugins need.
    patchelf --set-interpreter "$libraries/${loader##*/}" \
        --force-rpath --set-rpath "$libraries/slurm-wlm:$libraries" "$program"
done
touch complete
