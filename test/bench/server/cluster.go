package server

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"strings"
)

// ErrNoPort means that no port is free.
var ErrNoPort = errors.New("server: no free port")

// Cluster holds the addresses of a cluster's members. A restarted member keeps its addresses.
type Cluster struct{ members []ports }

// NewCluster finds free ports for spec.Processes members.
func NewCluster(spec Spec) (*Cluster, error) {
	c := &Cluster{members: make([]ports, spec.Processes)}
	for i := range c.members {
		for _, address := range []*string{&c.members[i].client, &c.members[i].peer} {
			l, err := listenLow()
			if err != nil {
				return nil, err
			}
			defer l.Close() // keep the port open until the end, so that all ports differ
			*address = l.Addr().String()
		}
	}
	return c, nil
}

// Linux gives outgoing connections local ports from 32768 upward (the ephemeral range). Members use lower ports, so an outgoing
// connection cannot take the port of a stopped member. For the same reason, a client that dials a stopped member cannot connect to
// itself by accident.
const (
	lowestPort = 12_000
	portsAbove = 20_000
	portTries  = 1000
)

func listenLow() (net.Listener, error) {
	var err error
	for range portTries {
		var l net.Listener
		if l, err = net.Listen("tcp", "127.0.0.1:"+strconv.Itoa(lowestPort+rand.IntN(portsAbove))); err == nil {
			return l, nil
		}
	}
	return nil, fmt.Errorf("%w: at last %w", ErrNoPort, err)
}

func memberName(i int) string { return "member-" + strconv.Itoa(i+1) }

// initial returns the value of --initial-cluster.
func (c *Cluster) initial() string {
	var list []string
	for i, m := range c.members {
		list = append(list, memberName(i)+"=http://"+m.peer)
	}
	return strings.Join(list, ",")
}
