// Package trust has the record of a cluster's machines, CAs and client certificates, and the rules by which it changes. It also has the
// token of an invitation. DESIGN.md has the rules.
//
// The package must not know a clock, a disk or the network. A Record that several goroutines share is never changed: change a Clone.
package trust
