apiVersion: v2
name: ticketlock
description: A fair distributed lock service
type: application
version: 0.14.0
appVersion: "0.14.0"
kubeVersion: ">=1.25.0-0"
