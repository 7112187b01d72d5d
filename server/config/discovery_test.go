package config

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
)

// TestDiscovery checks that flags, variables and a configuration file produce the same options.
func TestDiscovery(t *testing.T) {
	want := Default()
	want.Name, want.InitialCluster = "m1", ""
	want.Discovery.Endpoints, want.Discovery.Token, want.InitialClusterToken = []string{"a:1", "b:1"}, "t", "t"
	want.Discovery.DialTimeout, want.Discovery.RequestTimeout = time.Second, 3*time.Second
	want.Discovery.KeepAliveTime, want.Discovery.KeepAliveTimeout = 4*time.Second, 5*time.Second
	want.Discovery.CertFile, want.Discovery.KeyFile, want.Discovery.TrustedCAFile = "c", "k", "ca"
	want.Discovery.InsecureTransport, want.Discovery.InsecureSkipVerify = false, true
	want.Discovery.Username, want.Discovery.Password = "me", "pw:x"
	want.EnsureDefaults()
	args := strings.Fields("--name=m1 --discovery-endpoints=b:1,a:1 --discovery-token=t --discovery-dial-timeout=1s --discovery-request-timeout=3s " +
		"--discovery-keepalive-time=4s --discovery-keepalive-timeout=5s --discovery-cert=c --discovery-key=k --discovery-cacert=ca " +
		"--discovery-insecure-transport=false --discovery-insecure-skip-tls-verify --discovery-user=me:pw:x")
	var environ []string
	for _, a := range args {
		name, value, ok := strings.Cut(strings.TrimPrefix(a, "--"), "=")
		if !ok {
			value = "true"
		}
		environ = append(environ, variable(etcdPrefix, name)+"="+value)
	}
	file := writeFile(t, `
name: m1
discovery-config:
  token: t
  client:
    endpoints: ["a:1", "b:1"]
    dial-timeout: 1s
    request-timeout: 3000000000
    keepalive-time: 4s
    keepalive-timeout: 5s
    secure: {cert: c, key: k, cacert: ca, insecure-transport: false, insecure-skip-tls-verify: true}
    auth: {username: me, password: "pw:x"}
`)
	for _, in := range []Input{{Args: args}, {Environ: environ}, {Args: []string{"--config-file", file}}} {
		o, warnings := load(t, in)
		want.ConfigFile = o.ConfigFile
		if !reflect.DeepEqual(o, want) || len(warnedFlags(warnings)) > 0 {
			t.Errorf("%+v: warnings %v\n got %+v\nwant %+v", in, warnings, o, want)
		}
		// Until discovery has found the other members, the initial cluster holds only this member.
		if c, err := o.Founders(); err != nil || len(c) != 1 || c["m1"].String() != defaultPeerURL {
			t.Errorf("the initial cluster is %v, %v", c, err)
		}
		if err := o.VerifyBootstrap(t.Context(), o.Machine); err != nil {
			t.Error(err)
		}
	}
}

// TestDiscoveryFile checks that missing keys get their defaults, unknown keys cause warnings, and invalid values cause errors.
func TestDiscoveryFile(t *testing.T) {
	const head = "discovery-config:\n  token: t\n  client:\n    endpoints: [a]\n"
	want := defaultDiscovery()
	want.Token, want.Endpoints, want.TrustedCAFile, want.ServerName, want.AuthToken, want.MaxSendBytes, want.MaxReceiveBytes = "t", []string{"a"}, "ca", "host", "jwt", 1, 2
	o, warnings := load(t, Input{Args: []string{"--config-file", writeFile(t, head+"    secure: {cacert: ca, server-name: host, cert-file: ''}\n    auth: {token: jwt}\n    max-request-bytes: 1\n    max-recv-bytes: 2\n    dial-timeout:\n    retries: 1\n  endpoints: [b]\n")}})
	if !reflect.DeepEqual(o.Discovery, want) {
		t.Errorf("got  %+v\nwant %+v", o.Discovery, want)
	}
	if got := warnedFlags(warnings); !slices.Equal(got, []string{"discovery-config.client.retries", "discovery-config.client.secure.cert-file", "discovery-config.endpoints"}) {
		t.Errorf("got warnings %v, want one for each of the three unknown keys", warnings)
	}
	for text, want := range map[string]string{
		"    dial-timeout: 5x\n":              `discovery-config: "5x" must be a duration such as 90s, 12h or 7d`,
		"    secure: {cert: [a]}\n":           "discovery-config.client.secure.cert: expected text, but found a list",
		"    endpoints: [a, [b]]\n":           "discovery-config.client.endpoints: expected text, but found a list",
		"    endpoints: a\n":                  "discovery-config.client.endpoints: expected a list such as [a, b], but found text",
		"initial-cluster: m1=http://a:2380\n": ErrConflictBootstrapFlags.Error(),
	} {
		_, _, err := Load(Input{Args: []string{"--config-file", writeFile(t, head+text)}})
		if err == nil || !strings.HasSuffix(err.Error(), want) {
			t.Errorf("%q:\n got %v\nwant %s", text, err, want)
		}
	}
}

// TestDiscoveryUser expects a warning for a user without a password.
func TestDiscoveryUser(t *testing.T) {
	for user, want := range map[string][]string{"me": {"discovery-user"}, "me:pw": nil} {
		if _, warnings := load(t, Input{Args: []string{"--discovery-endpoints=a:1", "--discovery-token=t", "--discovery-user=" + user}}); !slices.Equal(warnedFlags(warnings), want) {
			t.Errorf("user %s: got warnings %v, want one about the user only if the password is missing", user, warnings)
		}
	}
}
