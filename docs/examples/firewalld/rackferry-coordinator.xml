<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Rackferry coordinator</short>
  <description>Connections of agents, clients and other coordinators.</description>
  <port protocol="tcp" port="7400"/>
</service>
