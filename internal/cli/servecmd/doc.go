// Package servecmd has the commands that run a server, and sets up their logs.
package servecmd
