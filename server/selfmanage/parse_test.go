package selfmanage

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/membership"
)

var longestItem = strings.Repeat("a", maxItem-len("=http://a:1")) + "=http://a:1"

var goodPeers = map[string]string{
	"a=unix://@abstract":                                          "a=unix://@abstract",
	"b=https://b.example:2380,a=http://10.0.0.1:2380":             "b=https://b.example:2380,a=http://10.0.0.1:2380",
	"https://k-0.k.ns.svc:2380,HTTP://k-1:2380":                   "k-0=https://k-0.k.ns.svc:2380,k-1=http://k-1:2380",
	"\ufeff a = http://a:1 ,,\r\n\tb=http://b:1\nc=http://c:1,\n": "a=http://a:1,b=http://b:1,c=http://c:1",
	"a=http://[fd00::1]:1 b=http://[fd00::1]:2":                   "a=http://[fd00::1]:1,b=http://[fd00::1]:2",
	"a=unix:///run/a=1@x,b=unixs://localhost:2":                   "a=unix:///run/a=1@x,b=unixs://localhost:2",
}

var badPeers = map[string]string{
	" ,\n":                          "the list is empty",
	"a":                             "expected name=URL",
	"a=a.example:2380":              "must begin with http://",
	"a=\nhttp://b:1":                "must begin with http://",
	"=http://a:1":                   "has no name",
	"http://10.0.0.1:2380":          "has no name",
	"unix:///run/a=b":               "has no name",
	"a=unix://":                     "has no path",
	"a=http://a":                    "needs a port",
	"a=http://a:0":                  "needs a port",
	"a=http://a:65536":              "needs a port",
	"a=http://a:1/":                 "must end after",
	"a=http://a:1?x":                "must end after",
	"a=http://a:1;b=http://b:1":     "expected a URL",
	"a=http://:1":                   "the host must be",
	"a=http://$(POD).k:1":           "the host must be",
	"a=http://0.0.0.0:1":            "cannot call this address",
	"a=http://fd00::1:2380":         "needs brackets",
	"https://::1:2380":              "needs brackets",
	"a=http://[::]:1":               "cannot call this address",
	"a\u200b=http://a:1":            "invisible",
	"a=http://root:secret@a:1":      "item 1 has a user",
	"a=http://a:1,A=http://b:1":     "same name",
	"http://k.one:1,http://k.two:1": "same name",
	"a=http://x:1,b=https://X.:01":  "same address",
	"a=http://localhost:1,b=http://127.0.0.1:1":   "same address",
	"a=http://[fd00::1]:1,b=http://[FD00:0::1]:1": "same address",
	"a=unix:///run/a,b=unixs:/run//a":             "same address",
	"a" + longestItem:                             "longer than",
}

func TestParsePeers(t *testing.T) {
	for text, want := range goodPeers {
		if got, err := ParsePeers(text); err != nil || got.String() != want {
			t.Errorf("%q: got %s, %v; want %s", text, got, err, want)
		}
	}
	for text, want := range badPeers {
		if got, err := ParsePeers(text); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "secret") {
			t.Errorf("%q: got %s, %v; want an error with %q", text, got, err, want)
		}
	}
	if _, err := ParsePeers(longestItem); err != nil {
		t.Errorf("an item of %d bytes: %v", maxItem, err)
	}
	text := ""
	for n := 1; n <= membership.MaxSize+1; n++ {
		text += fmt.Sprintf("http://k-%d:1,", n)
		if _, err := ParsePeers(text); (err != nil) != (n > membership.MaxSize) {
			t.Errorf("%d peers: %v", n, err)
		}
	}
}

// Servers compare their lists as text, so the text of a list must parse to the same list.
func FuzzParsePeers(f *testing.F) {
	for _, texts := range []map[string]string{goodPeers, badPeers} {
		for text := range texts {
			f.Add(text)
		}
	}
	f.Fuzz(func(t *testing.T, text string) {
		peers, err := ParsePeers(text)
		if err != nil || len(peers.String()) > maxItem {
			return
		}
		if again, err := ParsePeers(peers.String()); err != nil || !slices.Equal(again, peers) {
			t.Fatalf("%q gives %s, and that gives %s, %v", text, peers, again, err)
		}
	})
}
