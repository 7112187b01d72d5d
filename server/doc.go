// Package server runs a server as its flags say. It is the only place that wires a store, its features and its sockets together.
//
// Read Process.open in process.go first. It reads from top to bottom, and each of its phases returns a value:
//
//	setup.prepare      checks the flags, and reads the files that they name     setup.go
//	starter.openLog    finds, restores, founds or joins the data                starter.go
//	setup.loadStore    attaches the features, and reads the log into memory     store.go, features.go
//	starter.startStore lets the store take part in its cluster                  starter.go
//	setup.bind         opens the sockets                                        setup.go
//
// There are three kinds of server. The other two have a shorter start of the same phases.
//
//   - Process is a server with data and sockets of its own.
//   - Past serves a log that it is given, for "keelson at".
//   - HostedStore is one of the stores of "keelson host". Hosting has what those share.
package server
