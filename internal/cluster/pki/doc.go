// Package pki keeps a server's --pki-dir, and has the calls between its machines. The rules are in internal/cluster/trust/DESIGN.md.
//
//   - A Dir is the directory as it was read.
//   - A Founder makes the directory of a cluster's first machine, and a Newcomer that of a later one.
//   - A Keeper runs inside the server. It is the directory's only writer meanwhile. It merges the copies of the record, keeps its
//     public part in the backup, renews the certificates, judges connections, and answers the calls.
//   - An Admin makes the calls of the commands, with the key of the machine on which they run.
//
// A call is one request and one response in JSON, on a TLS connection of its own. It needs no store, so a server that waits
// answers too.
//
// The package must not know the flags, the store or gRPC. No error and no log line may have a key or a secret.
package pki
