package discovery

import "github.com/keelson-io/keelson/server/config"

// Source says where the members find each other.
type Source struct {
	// Service is another etcd. If it has endpoints, the other fields are ignored.
	Service config.Discovery
	// Domain is --discovery-srv, and SRVName is --discovery-srv-name.
	Domain, SRVName string
}

// Options describes the member that looks for its cluster.
type Options struct {
	Source
	// Name and PeerURLs are what the member advertises.
	Name     string
	PeerURLs config.URLs
	// Joins is set with --initial-cluster-state=existing.
	Joins bool
}

// parseCluster reads a list in the format of --initial-cluster.
func parseCluster(list string) (map[string]config.URLs, error) {
	flags := config.Options{InitialCluster: list}
	return flags.Members()
}
