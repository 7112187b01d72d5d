package config

import (
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"sort"
	"strings"

	"github.com/keelson-io/keelson/internal/base/machine"
)

// Founding says who this member is, and with which others it begins.
type Founding struct {
	// Name is this member's name, the key of its entry in InitialCluster.
	Name string `json:"name"`
	// AdvertisePeerURLs identify this member to the others. The member ID derives from them.
	AdvertisePeerURLs URLs `json:"initial-advertise-peer-urls"`
	// InitialCluster is the membership to begin with, as name=url[,name=url...].
	InitialCluster string `json:"initial-cluster"`
	// ClusterState is ClusterStateNew to create a cluster, or ClusterStateExisting to join one.
	ClusterState string `json:"initial-cluster-state"`
	// InitialClusterToken distinguishes clusters that have the same members. The member IDs and the cluster ID derive from this token.
	InitialClusterToken string `json:"initial-cluster-token"`
	// DNSCluster is the domain whose SRV records list the initial cluster.
	// DNSClusterServiceName is appended to the service name in those records.
	DNSCluster            string `json:"discovery-srv"`
	DNSClusterServiceName string `json:"discovery-srv-name"`
	// Discovery configures the discovery service: a separate etcd cluster through which the initial members find each other.
	Discovery Discovery `json:"discovery-config"`
}

// VerifyBootstrap checks that the initial cluster lists this member with its advertised peer URLs.
// It resolves host names if necessary. Call it only for a member without data, because a stored member list overrides the flags.
func (o *Founding) VerifyBootstrap(ctx context.Context, m machine.Machine) error {
	c, err := o.initial()
	if err != nil {
		return fmt.Errorf("error setting up initial cluster: %w", err)
	}
	if c[o.Name] == nil {
		return fmt.Errorf("couldn't find local name %q in the initial cluster configuration", o.Name)
	}
	if o.ClusterState == ClusterStateNew {
		if err := o.advertiseMatches(ctx, m, c[o.Name]); err != nil {
			return err
		}
	}
	if c.hasDuplicateURL() {
		return fmt.Errorf("initial cluster %s has duplicate url", c)
	}
	return nil
}

// initial returns the initial cluster. Until discovery has found the other members, the result holds only this member, as in etcd.
func (o *Founding) initial() (cluster, error) {
	if o.Discovers() && o.InitialCluster == "" {
		return cluster{o.Name: o.AdvertisePeerURLs}, nil
	}
	return parseCluster(o.InitialCluster)
}

// Others returns the sorted names of the other members of the initial cluster.
func (o *Founding) Others() ([]string, error) {
	c, err := o.Founders()
	delete(c, o.Name)
	return slices.Sorted(maps.Keys(c)), err
}

// Founders returns the initial cluster: the peer URLs by member name.
func (o *Founding) Founders() (map[string]URLs, error) {
	c, err := o.initial()
	if err != nil {
		return nil, fmt.Errorf("error setting up initial cluster: %w", err)
	}
	return c, nil
}

// advertiseMatches returns an error unless the advertised peer URLs match this member's URLs in the initial cluster.
func (o *Founding) advertiseMatches(ctx context.Context, m machine.Machine, initial URLs) error {
	advertised := o.AdvertisePeerURLs.Strings()
	sort.Strings(advertised)
	why := sameURLs(ctx, m, o.AdvertisePeerURLs, initial)
	if why == nil {
		return nil
	}
	if missing := without(initial.Strings(), advertised); len(missing) > 0 {
		return fmt.Errorf("--initial-cluster has %s%s but missing from --initial-advertise-peer-urls=%s (%w)",
			o.Name+"=", strings.Join(missing, ","+o.Name+"="), strings.Join(advertised, ","), why)
	}
	own := cluster{o.Name: o.AdvertisePeerURLs}
	if missing := without(advertised, initial.Strings()); len(missing) > 0 {
		return fmt.Errorf("--initial-advertise-peer-urls has %s but missing from --initial-cluster=%s", strings.Join(missing, ","), own)
	}
	return fmt.Errorf("failed to resolve %s to match --initial-cluster=%s (%w)", strings.Join(advertised, ","), own, why)
}

// sameURLs returns an error unless both lists resolve to the same addresses.
func sameURLs(ctx context.Context, m machine.Machine, a, b URLs) error {
	if len(a) != len(b) {
		return fmt.Errorf("len(%q) != len(%q)", a.Strings(), b.Strings())
	}
	if differing(a, b) < 0 {
		return nil
	}
	a, err := resolved(ctx, m, a)
	if err != nil {
		return err
	}
	if b, err = resolved(ctx, m, b); err != nil {
		return err
	}
	if i := differing(a, b); i >= 0 {
		return fmt.Errorf("resolved urls: %q != %q", a[i].String(), b[i].String())
	}
	return nil
}

func differing(a, b URLs) int {
	for i := range a {
		if a[i].Scheme != b[i].Scheme || a[i].Path != b[i].Path || canonicalHost(a[i].Host) != canonicalHost(b[i].Host) {
			return i
		}
	}
	return -1
}

// canonicalHost returns hostport with its IP address in canonical form.
func canonicalHost(hostport string) string {
	host, port, err := net.SplitHostPort(hostport)
	if err != nil {
		return hostport
	}
	if ip := net.ParseIP(host); ip != nil {
		return net.JoinHostPort(ip.String(), port)
	}
	return hostport
}

// resolved returns urls with each host name replaced by an IP address. It leaves localhost and Unix sockets unchanged.
func resolved(ctx context.Context, m machine.Machine, urls URLs) (URLs, error) {
	result := slices.Clone(urls)
	for i, u := range urls {
		host, port, err := net.SplitHostPort(u.Host)
		if u.Scheme == "unix" || u.Scheme == "unixs" || host == "localhost" {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("failed to resolve %q (%w)", u.String(), err)
		}
		ips, err := m.Net().LookupHost(ctx, host)
		if err != nil {
			return nil, fmt.Errorf("failed to resolve %q (%w)", u.String(), err)
		}
		result[i].Host = net.JoinHostPort(ips[0], port)
	}
	sort.SliceStable(result, func(i, j int) bool { return result[i].String() < result[j].String() })
	return result, nil
}

func without(list, other []string) []string {
	return slices.DeleteFunc(slices.Clone(list), func(s string) bool { return slices.Contains(other, s) })
}

// HasDefaultClusterID reports whether the peer URL and the cluster token are the defaults.
// With these defaults, etcd's formula computes the same ID for every one-member cluster.
func (o *Founding) HasDefaultClusterID() bool {
	d := Default()
	return slices.Equal(o.AdvertisePeerURLs.Strings(), d.AdvertisePeerURLs.Strings()) && o.InitialClusterToken == d.InitialClusterToken
}
