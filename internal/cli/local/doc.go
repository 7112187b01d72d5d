// Package local finds the servers that run on this machine, by their nameplates, and connects to them. It knows no flags.
//
// The caller is often root, and any process can show a nameplate. So these rules hold:
//
//  1. A nameplate is read only if both it and its process belong to the caller, to root, or to the user of the systemd unit. The process
//     must share the caller's network, which keeps ordinary containers out. Of other processes only the ID and the user are shown.
//  2. A connection leads only to a socket on which that very process listens. The kernel is asked for each connection.
//  3. A file that a nameplate names is opened inside the process's root directory, and as the process's user. So a server cannot make
//     the caller use a key or a password that the server could not read.
//  4. The server grants nothing. The caller is an ordinary client, with credentials from files that it may read.
//  5. A directory that a nameplate names must open under rule 3, and the caller gets a path to that very directory. This is checked
//     once. Outside of Server.AsUser the caller then uses the path with its own permissions, as if the operator had typed it.
//  6. A setting must not make the caller run a program, or read further files outside of rule 3. The exception is a server with the
//     caller's user and mounts, which could do that itself.
//
// A Server is safe for concurrent use.
package local
