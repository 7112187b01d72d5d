// Package lab provides hosts whose network a test can break.
//
// Each host is a network namespace on a shared bridge. The test process also runs in its own namespaces. So it reaches no other
// network, and it leaves no server, network or mount behind, even if it is killed. That needs root or user namespaces.
//
// Tests may run in parallel, each with its own [Network]. The package knows nothing about the servers.
package lab
