// Package certcmd has the commands that manage a cluster which "keelson init" has made: "keelson cert", "keelson member invite" and
// "keelson member evict". They run on one of its machines, and call with that machine's key. The rules are in
// internal/cluster/trust/DESIGN.md.
package certcmd
