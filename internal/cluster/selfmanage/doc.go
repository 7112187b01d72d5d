// Package selfmanage has the rules by which servers with --peers found a cluster, join it, and leave it. DESIGN.md has their proof.
//
// The rules are pure functions of a survey or of the leader's view. The package must not know the network, the log or the flags.
package selfmanage
