---
namespace: raftreg
name: cloud
version: 0.7.0
description: Sets up and upgrades an image registry for OpenStack, and the gateways of its zones
readme: README.md
authors: [The raftreg authors]
license: [Apache-2.0]
tags: [cloud, infrastructure, openstack]
