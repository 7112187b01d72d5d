// Package keycmd has the commands that read, write, count and limit the keys of a running store.
package keycmd
