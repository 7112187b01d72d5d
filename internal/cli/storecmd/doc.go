// Package storecmd has the commands for the stores of a host.
package storecmd
