// Package proof checks that the backups of a place can be restored, and that they keep up with their server. It is the command
// keelson backup verify, without flags and printing. It changes nothing, and the server may go on.
package proof
