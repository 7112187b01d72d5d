// Package kine tests Keelson as a replacement for kine, against the real kine. It needs "make build peers postgres".
package kine
