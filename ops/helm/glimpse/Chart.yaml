apiVersion: v2
name: glimpse
description: An OpenStack Image API v2 service, as a replicated cluster with optional edge caches
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.26.0-0"
