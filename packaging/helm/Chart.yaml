apiVersion: v2
name: biha
description: PostgreSQL servers that look after themselves, without an operator
type: application
version: 0.8.0
appVersion: 0.8.0
