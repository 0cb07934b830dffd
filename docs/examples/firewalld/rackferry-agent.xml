<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Rackferry agent</short>
  <description>Migrations of virtual machines from other agents.</description>
  <port protocol="tcp" port="7401"/>
</service>
