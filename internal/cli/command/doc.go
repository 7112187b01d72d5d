// Package command describes a command as data, and parses its flags and variables. It knows no particular command.
package command
