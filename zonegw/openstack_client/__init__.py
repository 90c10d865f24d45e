"""The synchronous client of OpenStack services that the commands `zonegw glance` and `zonegw server` share.

login    finds the credentials and the endpoints, as the `openstack` command does
service  sends requests to one service: retries, paging, and error text without secrets

It blocks, so only commands use it. A running gateway's clients use `zonegw.http_client`.
"""
