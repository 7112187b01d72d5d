package selfmanage

import (
	"slices"
	"strings"
)

// Peer is one server of --peers.
type Peer struct{ Name, URL string }

// Peers is the list of --peers, in its order. Names and URLs are unique.
type Peers []Peer

// Rank returns a peer's place in the list, from 0, or -1 if the name is not listed.
func (all Peers) Rank(name string) int {
	return slices.IndexFunc(all, func(p Peer) bool { return p.Name == name })
}

// String returns the list as --peers takes it.
func (all Peers) String() string {
	parts := make([]string, len(all))
	for i, p := range all {
		parts[i] = p.Name + "=" + p.URL
	}
	return strings.Join(parts, ",")
}
