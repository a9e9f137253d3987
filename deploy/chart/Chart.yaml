apiVersion: v2
name: quorate
description: An etcd-compatible coordination service
type: application
version: 0.2.0
appVersion: 0.2.0
