apiVersion: v2
name: sandkeeper
description: A control plane for sandboxes, with its agents and gateways
type: application
version: 0.5.0
appVersion: "0.5.0"
