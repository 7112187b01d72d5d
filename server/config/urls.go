package config

import (
	"encoding/json"
	"net"
	"net/url"
	"slices"
	"sort"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"
)

// URLs is a sorted list of listen or advertise URLs. The schemes are http, https, unix and unixs.
type URLs []url.URL

// ParseURLs parses a comma-separated list. Its error messages match etcd's.
func ParseURLs(list string) (URLs, error) {
	urls, err := types.NewURLs(strings.Split(list, ","))
	return URLs(urls), err
}

// mustURLs is like ParseURLs but panics on error. It is for the constant default URLs.
func mustURLs(list string) URLs {
	urls, err := ParseURLs(list)
	if err != nil {
		panic(err)
	}
	return urls
}

// Strings returns the URLs as text.
func (us URLs) Strings() []string { return types.URLs(us).StringSlice() }

// String returns the URLs as a comma-separated list.
func (us URLs) String() string { return strings.Join(us.Strings(), ",") }

// Set reads a comma-separated list. Duplicates count once; an empty list changes nothing, as in etcd.
func (us *URLs) Set(list string) error {
	if list == "" {
		return nil
	}
	urls, err := ParseURLs(list)
	if err != nil {
		return err
	}
	*us = slices.CompactFunc(urls, func(a, b url.URL) bool { return a.String() == b.String() })
	return nil
}

// UnmarshalJSON parses a JSON string that holds a comma-separated list, as in a configuration file.
func (us *URLs) UnmarshalJSON(data []byte) error {
	var list string
	if err := json.Unmarshal(data, &list); err != nil {
		return err
	}
	return us.Set(list)
}

// cluster is an initial cluster: the peer URLs of each member by name.
type cluster map[string]URLs

// parseCluster parses name=url[,name=url...]. A member that is named more than once gets all of those URLs.
func parseCluster(list string) (cluster, error) {
	members, err := types.NewURLsMap(list)
	if err != nil {
		return nil, err
	}
	c := cluster{}
	for name, urls := range members {
		c[name] = URLs(urls)
	}
	return c, nil
}

// String returns the cluster as name=url pairs, sorted.
func (c cluster) String() string {
	var pairs []string
	for name, urls := range c {
		for _, u := range urls.Strings() {
			pairs = append(pairs, name+"="+u)
		}
	}
	sort.Strings(pairs)
	return strings.Join(pairs, ",")
}

func (c cluster) hasDuplicateURL() bool {
	seen := map[string]bool{}
	for _, urls := range c {
		for _, u := range urls.Strings() {
			if seen[u] {
				return true
			}
			seen[u] = true
		}
	}
	return false
}

func clusterOf(name string, urls URLs) string {
	pairs := make([]string, len(urls))
	for i, u := range urls.Strings() {
		pairs[i] = name + "=" + u
	}
	return strings.Join(pairs, ",")
}

// toAdvertise returns the URLs to advertise. It usually returns given. If given is defaultURL and listen[0] has the host 0.0.0.0,
// it uses the machine's address, because other machines cannot reach "localhost". Without a default route, it still returns given.
func toAdvertise(listen, given URLs, defaultURL string) URLs {
	if given.String() != defaultURL || len(listen) == 0 || listen[0].Hostname() != "0.0.0.0" {
		return given
	}
	host, err := defaultHost()
	if err != nil {
		return given
	}
	return URLs{{Scheme: "http", Host: net.JoinHostPort(host, listen[0].Port())}}
}

// defaultHost returns the source address of the default route. It finds the address by connecting a UDP socket, which sends nothing.
func defaultHost() (string, error) {
	conn, err := net.Dial("udp", "198.51.100.1:9")
	if err != nil {
		return "", err
	}
	defer conn.Close()
	return conn.LocalAddr().(*net.UDPAddr).IP.String(), nil
}
