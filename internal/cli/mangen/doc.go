// Mangen writes the man pages and the completion scripts of the packages.
//
//	mangen DIR VERSION UNIX-TIME
//
// It runs on the machine that builds a release, which may be unable to run the release's own programs.
package main
