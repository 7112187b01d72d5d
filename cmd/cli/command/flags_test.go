package command

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"
)

// TestFlags checks the parsing of flags and positional arguments. A flag on the command line must override its environment variable.
func TestFlags(t *testing.T) {
	for _, c := range []struct {
		environ, args, rest    string
		format, cert, key, err string
		wait                   time.Duration
	}{
		{format: "simple", wait: time.Second},
		{args: "-w json a --key k --cert c b", rest: "a b", format: "json", cert: "c", key: "k", wait: time.Second},
		{args: "--write-out json -w=yaml --plain=false", format: "yaml", wait: time.Second},
		{args: "a -- -w json", rest: "a -w json", format: "simple", wait: time.Second},
		{environ: "ETCDCTL_KEY=k ETCDCTL_CERT=c ETCDCTL_WRITE_OUT=json ETCD_WAIT=2s", args: "--key other", format: "simple", cert: "c", key: "other", wait: 2 * time.Second},
		{environ: "ETCD_WAIT=long", format: "simple", err: "the variable ETCD_WAIT has an invalid value for --wait: parse error: --wait takes a duration such as 90s, 12h or 7d"},
		{args: "a --wait", format: "simple", wait: time.Second, err: "--wait needs a value"},
	} {
		format, cert, key, plain, wait := "simple", "", "", true, time.Second
		f := NewFlags(&Program{Environ: strings.Fields(c.environ)})
		f.Own("-w, --write-out FORMAT", "how", &format)
		f.Client("--cert FILE, --key FILE", "what", &cert, &key)
		f.Client("--plain=false", "not", &plain)
		f.Server("--wait DURATION", "", &wait)
		rest, err := f.Parse(strings.Fields(c.args))
		if !slices.Equal(rest, strings.Fields(c.rest)) || format != c.format || cert != c.cert || key != c.key || wait != c.wait || plain == strings.Contains(c.args, "--plain=false") {
			t.Errorf("case %+v: got rest %q, format %s, cert %s, key %s, plain %v, wait %v", c, rest, format, cert, key, plain, wait)
		}
		if (err != nil) != (c.err != "") || err != nil && (err.Error() != c.err || !errors.As(err, new(errUsage))) {
			t.Errorf("case %+v: got error %v", c, err)
		}
	}
}
