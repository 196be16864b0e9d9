# scripts/package defines the macros that start with "smartnode_", and inserts the shell functions.
Name: smartnode
Version: %{smartnode_version}
Release: %{smartnode_release}
Summary: Peer-to-peer cluster manager for containers and virtual machines
License: MIT OR Apache-2.0
Requires: ca-certificates, nftables
Requires(pre,post,preun,postun): coreutils, findutils, grep, sed, util-linux
Recommends: e2fsprogs, iproute, kmod

# The files are packed unchanged, and the result does not depend on the build host.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

%description
Every host runs the same binary, and there is no central controller. The
cluster schedules containers and virtual machines, restarts them elsewhere
when a host fails, and connects them with encrypted networks.

%install
mkdir -p "%{buildroot}"
cp -r "$SMARTNODE_FILES" "%{buildroot}/usr"
mv "%{buildroot}/usr/share/zsh/vendor-completions" "%{buildroot}/usr/share/zsh/site-functions"

%pre
. contrib/package-hooks.sh
[ "$1" -gt 1 ] || exit 0
unit_runs_package 2>/dev/null || exit 0
check_feature_level

%post
. contrib/package-hooks.sh
unit_runs_package || exit 0
if [ "$1" -eq 1 ]; then
  systemctl --quiet enable smartnode.service 2>/dev/null || true
  restart_daemon systemctl restart
else
  restart_daemon systemctl try-restart
fi

%preun
. contrib/package-hooks.sh
[ "$1" -eq 0 ] || exit 0
unit_runs_package 2>/dev/null || exit 0
stop_node systemctl stop
systemctl --quiet disable smartnode.service 2>/dev/null || true

%postun
. contrib/package-hooks.sh
[ "$1" -eq 0 ] || exit 0
reload_systemd
purge_node
[ ! -d "$data" ] || echo "smartnode: node data remains in $data"

%files
/usr/bin/smartnode
/usr/lib/systemd/system/smartnode.service
/usr/share/bash-completion/completions/smartnode
/usr/share/doc/smartnode
/usr/share/fish/vendor_completions.d/smartnode.fish
/usr/share/man/man1/*
/usr/share/zsh/site-functions/_smartnode
