"""Sentinel clients on `listen.sentinel`, and beside it on real Sentinels, while their node is killed, paused or cut off.

scenario             the faults, which all clients share
libraries, replays   the clients that run, and those that are replayed
differential         compares the replies and events of both sides
deployments          three hosts, each with a server and a Sentinel
partition, wire      cuts the links between nodes; speaks RESP
"""
