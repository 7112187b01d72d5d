package config

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"sort"
	"strconv"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"
)

// List is a sorted set of words. Its text form is a comma-separated list.
type List []string

// String returns the words as a comma-separated list.
func (l List) String() string { return strings.Join(l, ",") }

// Set reads a comma-separated list.
func (l *List) Set(list string) error {
	words := strings.Split(list, ",")
	slices.Sort(words)
	*l = slices.Compact(words)
	return nil
}

// UnmarshalJSON parses a JSON string that holds a comma-separated list, as in a configuration file.
func (l *List) UnmarshalJSON(data []byte) error {
	var list string
	if err := json.Unmarshal(data, &list); err != nil {
		return err
	}
	if list == "" {
		return nil
	}
	return l.Set(list)
}

// origins is a flag.Value for a List of CORS origins: either "*" or URLs.
type origins struct{ list *List }

func (v origins) String() string { return v.list.String() }

func (v origins) Set(list string) error {
	if list == "*" {
		return v.list.Set(list)
	}
	urls, err := ParseURLs(list)
	if err != nil {
		return err
	}
	return v.list.Set(urls.String())
}

// words is a flag.Value for a comma-separated list. The list keeps its order. An empty text becomes one empty word.
type words struct{ list *[]string }

func (v words) String() string { return strings.Join(*v.list, ",") }

func (v words) Set(list string) error {
	*v.list = strings.Split(list, ",")
	return nil
}

// set is a flag.Value for a comma-separated list. It sorts the list and removes duplicates.
type set struct{ list *[]string }

func (v set) String() string { return words(v).String() }

func (v set) Set(list string) error { return (*List)(v.list).Set(list) }

// choice is a flag.Value that accepts one word from a fixed list.
type choice struct {
	value *string
	of    []string
}

var errInvalidValue = errors.New("invalid value")

func (v choice) String() string { return *v.value }

// Form describes the values that Set accepts.
func (v choice) Form() string { return strings.Join(v.of, " or ") }

func (v choice) Set(word string) error {
	if !slices.Contains(v.of, word) {
		return errInvalidValue
	}
	*v.value = word
	return nil
}

// choices is a flag.Value that checks each word of a comma-separated list, and then discards the list.
type choices struct{ of []string }

func (v choices) String() string { return "" }

func (v choices) Set(list string) error {
	for word := range strings.SplitSeq(list, ",") {
		if !slices.Contains(v.of, word) {
			return fmt.Errorf("invalid value %q", word)
		}
	}
	return nil
}

type uint32Value struct{ value *uint32 }

func (v uint32Value) String() string { return strconv.FormatUint(uint64(*v.value), 10) }

// Get implements flag.Getter.
func (v uint32Value) Get() any { return *v.value }

func (v uint32Value) Set(text string) error {
	n, err := strconv.ParseUint(text, 0, 32)
	*v.value = uint32(n)
	return err
}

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
