// Package kine tests Keelson in the place of kine, beside the real kine. It needs make build peers postgres.
package kine
