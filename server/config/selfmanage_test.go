package config

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
)

const namedPeers = "--peers=http://k-0.k:2380,http://k-1.k:2380"

func TestPeersDeriveURLs(t *testing.T) {
	const everywhere = " --listen-client-urls=http://0.0.0.0:79,http://127.0.0.1:80,unix:///c"
	for args, want := range map[string]string{ // the advertised peer URL, the listening one, and the advertised client URLs
		namedPeers + " --name=k-1":                                                  "http://k-1.k:2380 http://0.0.0.0:2380 http://localhost:2379",
		namedPeers + " --name=k-1" + everywhere:                                     "http://k-1.k:2380 http://0.0.0.0:2380 http://k-1.k:79",
		namedPeers + " --name=k-1 --listen-client-urls=http://10.0.0.1:79":          "http://k-1.k:2380 http://0.0.0.0:2380 http://k-1.k:79",
		namedPeers + " --name=k-1 --listen-client-urls=http://127.0.0.1:79":         "http://k-1.k:2380 http://0.0.0.0:2380 http://127.0.0.1:79",
		"--peers=default=http://[fd00::1]:1" + everywhere:                           "http://[fd00::1]:1 http://[fd00::1]:1 http://[fd00::1]:79",
		"--peers=default=http://10.0.0.1:1 --listen-client-urls=http://10.9.9.9:79": "http://10.0.0.1:1 http://10.0.0.1:1 http://10.9.9.9:79",
		"--peers=default=unix:///p" + everywhere:                                    "unix:///p unix:///p http://localhost:79",
		"--peers=default=https://localhost:1 --peer-auto-tls":                       "https://localhost:1 https://localhost:1 http://localhost:2379",
		// Given values stay, even if they equal the defaults.
		namedPeers + " --name=k-1 --listen-peer-urls=http://localhost:2380 --advertise-client-urls=http://localhost:2379 " +
			"--initial-advertise-peer-urls=http://k-1.k:2380" + everywhere: "http://k-1.k:2380 http://localhost:2380 http://localhost:2379",
		// The server is not listed.
		namedPeers + " --name=k-2" + everywhere:         "http://k-2.k:2380 http://0.0.0.0:2380 http://k-2.k:79",
		"--peers=a=http://10.0.0.1:1 --name=b":          "http://localhost:1 http://0.0.0.0:1 http://localhost:2379",
		"--peers=a=http://127.0.0.1:1 --name=b":         "http://127.0.0.1:0 http://127.0.0.1:0 http://localhost:2379",
		"--peers=a=unixs:///p --name=b --peer-auto-tls": "https://127.0.0.1:0 https://127.0.0.1:0 http://localhost:2379",
	} {
		o, _ := load(t, Input{Args: strings.Fields(args)})
		if got := fmt.Sprint(o.AdvertisePeerURLs, " ", o.ListenPeerURLs, " ", o.AdvertiseClientURLs); got != want {
			t.Errorf("%s:\ngot  %s\nwant %s", args, got, want)
		}
		if o.InitialCluster != o.Name+"="+o.AdvertisePeerURLs.String() || o.VerifyBootstrap(t.Context(), o.Machine) != nil {
			t.Errorf("%s: the initial cluster is %s", args, o.InitialCluster)
		}
		again := o
		if again.EnsureDefaults(); !reflect.DeepEqual(again, o) {
			t.Errorf("%s: a second EnsureDefaults changes the options", args)
		}
	}
}

func TestPeersRefuse(t *testing.T) {
	for args, want := range map[string]string{
		"--initial-advertise-peer-urls=http://localhost:2380":  "follows from --peers",
		"--initial-cluster=k-0=http://k-0.k:2380":              "--initial-cluster is not possible",
		"--initial-cluster-state=existing":                     "whether a cluster exists",
		"--initial-cluster-token=x":                            "random IDs",
		"--discovery-srv=k":                                    "discovery is not possible",
		"--discovery-endpoints=http://k:1 --discovery-token=x": "discovery is not possible",
		"--datastore=memory:":                                  "not possible with --datastore",
		"--initial-size=3":                                     "lists only 2",
		"--initial-size=1 --peers=":                            "without --peers",
		"--peers=https://k-0:1":                                "--peer-cert-file",
		"--peers=https://k-1:1":                                "--peer-cert-file",
		"--peers=k-0":                                          `--peers: "k-0"`,
	} {
		if _, _, err := Load(Input{Args: strings.Fields("--name=k-0 " + namedPeers + " " + args)}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", args, err, want)
		}
	}
}

func TestPeersFromVariablesAndFiles(t *testing.T) {
	const list = "b=http://b:1,a=http://a:1"
	want, warnings := load(t, Input{Environ: []string{"ETCD_NAME=a", "KEELSON_PEERS=" + list, "KEELSON_INITIAL_SIZE=1"}})
	if want.Peers != list || want.InitialSize != 1 || len(warnings) > 0 {
		t.Fatalf("got %q, %d, %v", want.Peers, want.InitialSize, warnings)
	}
	if _, warnings := load(t, Input{Args: []string{"--name=c", "--peers=" + list}}); !slices.Equal(warnedFlags(warnings), []string{"peers"}) {
		t.Errorf("a server that is not listed gets the warnings %v", warnings)
	}
	// The clients of etcd 2 know this variable.
	if o, _ := load(t, Input{Environ: []string{"ETCD_PEERS=" + list}}); o.Peers != "" {
		t.Error("ETCD_PEERS has an effect")
	}
	file := func(peers string) Input {
		return Input{Args: []string{"--config-file", writeFile(t, "name: a\ninitial-size: 1\npeers: "+peers)}}
	}
	for _, peers := range []string{list, "[" + list + "]", "\n- b=http://b:1\n- a=http://a:1\n"} {
		if got, _ := load(t, file(peers)); !reflect.DeepEqual(got, want) {
			t.Errorf("%q:\ngot  %+v\nwant %+v", peers, got, want)
		}
	}
	for peers, want := range map[string]string{"[]": "is empty", "{a: 'http://a:1'}": "has no order", "\n- a: http://a:1": "item 1 is not text", "3": "peers: expected"} {
		if _, _, err := Load(file(peers)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", peers, err, want)
		}
	}
	beside := Input{Args: []string{"--config-file", writeFile(t, "name: a")}, Environ: []string{"KEELSON_PEERS=" + list}}
	if _, _, err := Load(beside); err == nil || !strings.Contains(err.Error(), "set peers in") {
		t.Errorf("KEELSON_PEERS beside a file: got %v", err)
	}
}
