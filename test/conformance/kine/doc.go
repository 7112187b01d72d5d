// Package kine tests that Keelson can replace kine. The tests use the real kine binary, so run "make build peers postgres" first.
package kine
