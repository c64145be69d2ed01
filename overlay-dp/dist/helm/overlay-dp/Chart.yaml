apiVersion: v2
name: overlay-dp
description: Pods on an overlay-dp network, on every node of a Kubernetes cluster
type: application
version: 0.10.0
appVersion: "0.10.0"
