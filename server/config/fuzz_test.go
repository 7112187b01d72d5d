package config

import (
	"flag"
	"reflect"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/base/human"
)

// These fuzzers stop before EnsureDefaults and Validate, which look at files and at the network.

// FuzzFile parses a configuration file several times. Maps have no order, but the options must always be the same.
func FuzzFile(f *testing.F) {
	f.Add([]byte(`name: m1
listen-client-urls: http://localhost:2379,unix://a
quota-backend-bytes: 2GiB
auto-compaction-retention: "1d"
grpc-keepalive-interval: 5s
feature-gates: StopGRPCServiceOnDefrag=true
experimental-initial-corrupt-check: true
experimental-peer-skip-client-san-verification: true
peers: [a, b]
backup-recipient: age1
cors: "*"
log-outputs: [stderr]
client-transport-security:
  cert-file: a.pem
  client-cert-auth: true
discovery-config: {token: a, endpoints: [a], dial-timeout: 1s}
`))
	f.Add([]byte(`{"name": "a", "name": "b", "socket-options": {"reuse-port": true}, "cert-fiel": 1}`))
	f.Add([]byte("Name: a\nNAME: b\nnAme: c\nnaMe: d\n"))
	f.Fuzz(func(t *testing.T, data []byte) {
		want := Default()
		_, wantErr := want.parseFile(data)
		for range 3 {
			got := Default()
			if _, err := got.parseFile(data); (err == nil) != (wantErr == nil) || err == nil && !reflect.DeepEqual(got, want) {
				t.Fatalf("got %+v and error %v, and before that %+v and error %v", got, err, want, wantErr)
			}
		}
	})
}

// FuzzFlag checks that a flag's value has the same effect as an argument and as a variable.
func FuzzFlag(f *testing.F) {
	defaults := Default()
	var names []string
	newFlags(&defaults).VisitAll(func(fl *flag.Flag) {
		if fl.Name != "version" {
			f.Add(uint16(len(names)), fl.DefValue)
			names = append(names, fl.Name)
		}
	})
	f.Fuzz(func(t *testing.T, which uint16, value string) {
		name := names[int(which)%len(names)]
		byArgument, byVariable := Default(), Default()
		argumentErr := human.ParseFlags(newFlags(&byArgument).FlagSet, []string{"--" + name + "=" + value})
		flags := newFlags(&byVariable)
		_, err := flags.parseEnviron(map[string]string{flags.variables(name)[0]: value})
		if value != "" && ((err == nil) != (argumentErr == nil) || err == nil && !reflect.DeepEqual(byArgument, byVariable)) {
			t.Errorf("--%s=%q: the argument has the error %v, and the variable %v, or their options differ", name, value, argumentErr, err)
		}
	})
}

// FuzzCluster checks that --initial-cluster can be parsed again as it is printed.
func FuzzCluster(f *testing.F) {
	f.Add("a=http://a:2380,b=https://[::1]:2380,a=unix://a:1,c=unixs:///run/c")
	f.Fuzz(func(t *testing.T, list string) {
		c, err := parseCluster(list)
		if err != nil {
			return
		}
		if again, err := parseCluster(c.String()); err != nil || again.String() != c.String() {
			t.Errorf("%q is printed as %q, which is read as %q with error %v", list, c, again, err)
		}
	})
}

// FuzzWithoutSecrets puts a password into a URL, with any characters around it. The settings must not show the password.
func FuzzWithoutSecrets(f *testing.F) {
	f.Add("1/", "")
	f.Add("a@b/", "?")
	f.Fuzz(func(t *testing.T, before, after string) {
		const password = "Hunter2Hunter2"
		text := "postgres://user:" + before + password + after + "@host/db"
		if shown := withoutSecrets(text); strings.Contains(shown, password) {
			t.Errorf("%q is shown as %q", text, shown)
		}
	})
}
