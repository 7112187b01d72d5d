package setupcmd

import (
	"io"
	"net/netip"
	"strings"
	"testing"
	"unicode/utf8"

	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/server/config"
)

func FuzzTextStaysText(f *testing.F) {
	for _, text := range []string{"", "a", "no", "null", "1e3", "0x10", "1_0", "12:30", "2027-01-02", "a:", "/a #b", "a\nname: b", `"\`, "\u0085\u2028\ufeff\x7f", "https://[::]:1"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if !utf8.ValidString(text) { // checkText refuses it
			return
		}
		var file settingsFile
		file.set("one", text)
		file.set("list", []string{text})
		var got map[string]any
		if err := yaml.Unmarshal([]byte(file.text("")), &got); err != nil || len(got) != 2 || got["one"] != text || got["list"].([]any)[0] != text {
			t.Errorf("%q became %q, %v", text, got, err)
		}
	})
}

var addresses = map[string]string{
	"10.0.0.1":       "https://10.0.0.1:2379 https://0.0.0.0:2380",
	"A.example:4000": "https://a.example:4000 https://0.0.0.0:4001",
	"fd00::1":        "https://[fd00::1]:2379 https://[::]:2380",
	"[fd00::1]":      "https://[fd00::1]:2379 https://[::]:2380",
	"[::1]:4000":     "https://[::1]:4000 https://[::1]:4001",
	"127.0.0.2":      "https://127.0.0.2:2379 https://127.0.0.2:2380",
	"localhost":      "https://localhost:2379 https://127.0.0.1:2380",

	"": "", ":2379": "", "a:65535": "", "a:0": "", "https://a": "", "10.0.0.256": "", "::": "", "fe80::1%eth0": "", "a b": "", "a,b": "",
}

func TestAddress(t *testing.T) {
	for text, want := range addresses {
		a, err := parseAddress(text)
		if got := a.clientURL() + " " + a.listening().peerURL(); (err != nil) != (want == "") || err == nil && got != want {
			t.Errorf("%q: got %s, %v, want %q", text, got, err, want)
		}
	}
}

func FuzzAddress(f *testing.F) {
	for text := range addresses {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if a, err := parseAddress(text); err == nil {
			if again, err := parseAddress(a.clientAddress()); again != a || err != nil {
				t.Errorf("%q became %v, and then %v, %v", text, a, again, err)
			}
		}
	})
}

func TestJudgeAddress(t *testing.T) {
	own := []netip.Prefix{netip.MustParsePrefix("10.0.0.1/24"), netip.MustParsePrefix("192.0.2.1/24")}
	for ip, want := range map[string][2]bool{"10.0.0.1": {}, "10.9.0.1": {false, true}, "192.0.2.2": {false, true}, "203.0.113.1": {true, false}} {
		if note, err := judgeAddress(netip.MustParseAddr(ip), own); [2]bool{note != "", err != nil} != want {
			t.Errorf("%s: got %q, %v", ip, note, err)
		}
	}
}

func TestDefaultInterface(t *testing.T) {
	const four = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n" +
		"wlan0\t00000000\t0100000A\t0003\t0\t0\t600\t00000000\t0\t0\t0\n" +
		"eth0\t00000000\t0100000A\t0003\t0\t0\t100\t00000000\t0\t0\t0\n" +
		"docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n"
	zero := strings.Repeat("0", 32)
	route6 := func(length, metric, device string) string {
		return strings.Join([]string{zero, length, zero, "00", zero, metric, "00000001", "00000000", "00000003", device}, " ") + "\n"
	}
	six := route6("40", "00000100", "eth1") + route6("00", "00000400", "eth2") + route6("00", "00000001", "lo")
	if a, b, none := routes4.defaultInterface(four), routes6.defaultInterface(six), routes4.defaultInterface(""); a != "eth0" || b != "eth2" || none != "" {
		t.Errorf("got %q, %q and %q", a, b, none)
	}
}

var databaseURLs = map[string][2]string{
	"postgres://u:p%40ss@a:1,[::1]:2/db?sslmode=require":       {"postgres://u@a:1,[::1]:2/db?sslmode=require", "p@ss"},
	"postgresql:///db?host=/run/pg&password=a+b&options=a%20b": {"postgresql:///db?host=/run/pg&options=a%20b", "a+b"},
	"postgres://u:se?cret@a":                                   {"postgres://u@a/", "se?cret"},

	"postgres://u:se/cret@a/db": {}, "postgres://u:se@cret@a/db": {}, "postgres://u:%zz@a": {}, "host=a password=secret": {}, "memory:": {},
	"postgres://u:1/se?cret@a/db": {},
}

func TestDatabaseURL(t *testing.T) {
	for text, want := range databaseURLs {
		u, err := parseDatabaseURL(text)
		if got := [2]string{u.String(), u.password}; (err != nil) != (want[0] == "") || err == nil && got != want {
			t.Errorf("%s: got %q, %v", text, got, err)
		}
	}
}

func FuzzDatabaseURL(f *testing.F) {
	for text := range databaseURLs {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if u, err := parseDatabaseURL(text); err == nil {
			if again, err := parseDatabaseURL(u.String()); err != nil || again.password != "" {
				t.Errorf("%q became %q: %v", text, u, err)
			}
		}
	})
}

// The test only reads the settings, and connects to no host.
func TestRemoteDatabaseNeedsTLS(t *testing.T) {
	for line, want := range map[string]string{
		"db.example/k":                       "require",
		"192.0.2.1:5432/k":                   "require",
		"localhost,db.example/k":             "require",
		"/k?host=db.example":                 "require",
		"localhost/k?hostaddr=192.0.2.1":     "require",
		"/k PGHOST=db.example":               "require",
		"db.example/k?sslmode=disable":       "disable",
		"db.example/k PGSSLMODE=verify-full": "verify-full",
		"db.example/k?sslrootcert=system":    "",
		"localhost:5432,127.0.0.1,[::1]:1/k": "",
		"[::1],%2Frun%2Fpg/k":                "",
		"/k?host=/run/postgresql":            "",
		"/k":                                 "",
	} {
		words := strings.Fields(line)
		text, p := "postgres://u:secret@"+words[0], &command.Program{Environ: words[1:], Stderr: io.Discard}
		s := &setup{p: p, secrets: map[string][]byte{}}
		if err := s.describeDatastore(&config.Options{Datastore: text}); err != nil {
			t.Fatal(err)
		}
		var settings string
		for _, l := range s.file.lines {
			settings += l(inDirectory("/etc")) + "\n"
		}
		for _, got := range []string{settings, requireTLS(text, p) + " " + strings.ToLower(strings.Join(p.Environ, " "))} {
			if strings.Contains(got, "sslmode=") != (want != "") || !strings.Contains(got, want) {
				t.Errorf("%s: want the sslmode %q in\n%s", line, want, got)
			}
		}
	}
}
