// Package selfmanage has the rules by which servers with --peers found a cluster, join it, and leave it. DESIGN.md has their proof.
//
// survey.go decides whether a cluster may be founded, and leader.go who joins and leaves it. rival.go decides which of two histories
// serves, and whether damaged data may be given up. outage.go decides which member may recover a lost quorum.
//
// The rules are pure functions of a survey or of the leader's view. The package must not know the network, the log or the flags.
package selfmanage
