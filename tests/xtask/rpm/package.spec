# One spec for all packages. `cargo xtask package` defines the macros that begin with rf_.
Name: %{rf_name}
Version: %{rf_version}
Release: 1
Summary: %{rf_summary}
License: Apache-2.0
%if "%{name}" == "rackferry-agent"
Requires: iproute, util-linux, qemu-kvm-core >= 17:7.2
Requires(preun): grep
Recommends: ethtool, iproute-tc, libibverbs, nftables, qemu-img
%endif
%if "%{name}" == "rackferry-coordinator"
Requires: iproute
%endif
%if %{rf_service}
Requires(post,preun,postun): systemd
%endif

# The files are staged already, and stay as they are.
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_payload w3.zstdio
%global __requires_exclude_from ^/usr/share/

%description
%{rf_description}

%install
cp -a "%{rf_stage}/." "%{buildroot}"
cd "%{buildroot}"
rm -rf DEBIAN etc/molly-guard
[ ! -d usr/share/zsh ] || mv usr/share/zsh/vendor-completions usr/share/zsh/site-functions
find . ! -type d -printf '"/%%P"\n' -o -path '*/rackferry*' -printf '%%%%dir "/%%P"\n' >"%{_builddir}/files"

%files -f files
%defattr(-,root,root,-)

%if %{rf_service}
%post
set -e
[ ! -e /usr/lib/sysusers.d/%{name}.conf ] || systemd-sysusers %{name}.conf
# It starts once its settings exist. An upgrade does not enable it again.
[ "$1" != 1 ] || systemctl --quiet enable %{name}.service
[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload
if systemctl --quiet is-enabled %{name}.service; then action=restart; else action=try-restart; fi
systemctl "$action" %{name}.service

%preun
[ "$1" = 0 ] || exit 0
set -e -- remove %{name}
(
%include %{rf_scripts}/prerm
)
systemctl --quiet disable %{name}.service

%postun
[ "$1" = 0 ] || exit 0
set -- remove %{name}
%include %{rf_scripts}/postrm
%endif
