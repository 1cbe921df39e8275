apiVersion: v2
name: ticketlock
description: A fair distributed lock service
type: application
version: 0.13.0
appVersion: "0.13.0"
kubeVersion: ">=1.25.0-0"
