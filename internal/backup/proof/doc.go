// Package proof checks that the backups of a place can be restored, and that they keep up with their server. It is the command
// keelson backup verify, without flags and printing. The server may go on.
//
// A proof changes no backup. It leaves a mark for each damaged file, which the server's audit reads, and removes the mark of an intact one.
package proof
