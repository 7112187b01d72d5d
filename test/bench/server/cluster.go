package server

import (
	"cmp"
	"strconv"
	"strings"
)

// Cluster holds the addresses of a cluster's members. A restarted member keeps its addresses.
type Cluster struct{ members []ports }

// NewCluster finds free ports for spec.Processes members.
func NewCluster(spec Spec) (*Cluster, error) {
	c := &Cluster{members: make([]ports, spec.Processes)}
	for i := range c.members {
		var err error
		if c.members[i], err = freePorts(spec); err != nil {
			return nil, err
		}
	}
	return c, nil
}

func memberName(i int) string { return "member-" + strconv.Itoa(i+1) }

// initial returns the value of --initial-cluster.
func (c *Cluster) initial() string {
	var list []string
	for i, m := range c.members {
		list = append(list, memberName(i)+"=http://"+cmp.Or(m.farPeer, m.peer))
	}
	return strings.Join(list, ",")
}
