# scripts/package/rpm gives the macros that are not defined here.
# The files are built already, so there is nothing to debug here, and no sources.
%global debug_package %{nil}
%global _build_id_links none

Name:     biha_%{major}
Version:  %{number}
Release:  %{revision}%{?dist}
Summary:  High availability built into PostgreSQL %{major}
License:  PostgreSQL
%{?server:Requires: %{server}}

%description
biha provides automatic failover for a few PostgreSQL servers: it elects a
leader, replaces a failed one within seconds, and rejoins the servers that
return. It is an extension of unpatched PostgreSQL. There is no other
service to run, no agent and no shared disk.

A server does not load it before "bihactl init" or "bihactl add" has made it
a node.

%install
mkdir -p %{buildroot}
cp -a %{installed}/. %{buildroot}

%files -f %{list}
%defattr(-,root,root,-)

%post
major=%{major} bindir=%{bindir} share=%{share} files=%{share}/biha
%include packaging/scripts/after-install

%preun
[ "$1" = 0 ] || exit 0 # upgraded, not removed
bindir=%{bindir} library=%{library}
%include packaging/scripts/before-removal
