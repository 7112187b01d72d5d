package config

import (
	"flag"
	"reflect"
	"slices"
	"strings"
	"testing"
)

const withCertificate = `name: m1
listen-client-urls: https://127.0.0.1:2379
advertise-client-urls: https://127.0.0.1:2379
client-transport-security:
  cert-file: s.crt
  key-file: s.key
`

// TestEveryFlagIsAKey checks that a flag's name at the top of a file sets the same option as the flag.
func TestEveryFlagIsAKey(t *testing.T) {
	o := Default()
	f := newFlags(&o)
	for _, g := range f.groups {
		for _, name := range g.flags {
			// etcd's sample file has "discovery-fallback: proxy", which the flag refuses.
			if g.unused || slices.Contains([]string{"config-file", "version", "discovery-fallback"}, name) {
				continue
			}
			text, inFile := sampleValue(f.Lookup(name))
			want, _, err := Parse(Input{Args: []string{"--" + name + "=" + text}})
			if err != nil {
				t.Fatal(err)
			}
			got, warnings, err := Parse(fromFile(t, name+": "+inFile))
			if a, b := newFlags(&got).Lookup(name).Value.String(), newFlags(&want).Lookup(name).Value.String(); err != nil || len(warnings) > 0 || a != b {
				t.Errorf("%s: got %q with warnings %v and error %v, want %q", name, a, warnings, err, b)
			}
		}
	}
}

// sampleValue returns a value other than the default, for the command line and for a file.
func sampleValue(fl *flag.Flag) (text, inFile string) {
	switch v := fl.Value.(type) {
	case *URLs, origins:
		text = "http://127.0.0.1:7"
	case Gates:
		text = "CompactHashCheck=true"
	case choice:
		text = v.of[1]
	case words, set:
		return "a,b", "[a, b]"
	case flag.Getter:
		switch value := v.Get().(type) {
		case bool:
			text = map[bool]string{true: "false", false: "true"}[value]
		case string:
			text = "x"
		default:
			text = valueUnlike(fl.DefValue)
		}
	default:
		text = "x"
	}
	return text, text
}

func TestSecurityKeysTakeEffect(t *testing.T) {
	for text, want := range map[string][2]TLS{
		"client-cert-auth: true":                                                             {{ClientCertAuth: true}},
		"  client-cert-auth: true\nclient-cert-auth: true":                                   {{ClientCertAuth: true}},
		"client-cert-auth: true\nclient-cert-auth: true":                                     {{ClientCertAuth: true}},
		"  trusted-ca-file:\nTrusted-CA-File: ca.crt":                                        {{TrustedCAFile: "ca.crt"}},
		"  ca-file: ca.crt":                                                                  {{TrustedCAFile: "ca.crt"}},
		"  crl-file: a.crl":                                                                  {{CRLFile: "a.crl"}},
		"  client-crl-file: a.crl":                                                           {{CRLFile: "a.crl"}},
		"client-cert-allowed-hostname: a,b":                                                  {{AllowedHostnames: []string{"a", "b"}}},
		"peer-transport-security: {peer-client-cert-auth: true}":                             {{}, {ClientCertAuth: true}},
		"peer-transport-security: {ca-file: ca.crt}":                                         {{}, {TrustedCAFile: "ca.crt"}},
		"  nonsense:\n  other: false\nlog-file: x\ncert-file: ''":                            {},
		"discovery-fallback: proxy\nproxy: 'off'\nproxy-dial-timeout: 1000\nenable-v2: true": {},
		"args: [--name=a, --client-cert-auth=false, cert-file]\nproxy-ca-file: a.crt":        {},
		"---\nwal-dir: x":                                                                    {},
	} {
		want[0].CertFile, want[0].KeyFile = "s.crt", "s.key"
		o, _, err := Load(fromFile(t, withCertificate+text))
		if got := [2]TLS{o.ClientTLS, o.PeerTLS}; err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%q: got %+v and error %v, want %+v", text, got, err, want)
		}
	}
}

func TestSecurityKeysAreNotIgnored(t *testing.T) {
	for text, says := range map[string]string{
		"  client-cert-auth: false\nclient-cert-auth: true":           "client-transport-security.client-cert-auth and client-cert-auth are the same option",
		"client-transport-security.client-cert-auth: true":            "write client-cert-auth under",
		"  <<: {client-cert-aut: true}":                               "did you mean client-cert-auth?",
		"x-tls: &tls {client-cert-auth: true}":                        "x-tls.client-cert-auth: unknown key",
		"x-tls: &tls {auto-tsl: true}\npeer-transport-security: *tls": "did you mean auto-tls?",
		"client-trusted-ca-file: a.crt":                               "write trusted-ca-file under",
		"client-ca-file: a.crt":                                       "write trusted-ca-file under",
		"tlsClientCAFile: a.crt":                                      "write trusted-ca-file under",
		"client-client-cert-auth: true":                               "write client-cert-auth under",
		"server-crl-file: a.crl":                                      "write crl-file under",
		"peer-allowed-cn: [a]":                                        "write allowed-cn under",
		"args: [--trusted-ca-file=a.crt]":                             "write trusted-ca-file under",
		"args: [--name, a, --client-cert-auth]":                       "write client-cert-auth under",
		"environment: [ETCD_CLIENT_CERT_AUTH=true]":                   "write client-cert-auth under",
		"extraArgs: [{name: trusted-ca-file, value: a.crt}]":          "write trusted-ca-file under",
		"tls: [{client-cert-auth: true}]":                             "tls.client-cert-auth: unknown key",
		"cert-file: other.crt":                                        "different values",
		"client_cert_auth: true":                                      "write client-cert-auth under client-transport-security",
		"clientCertAuth: true":                                        "write client-cert-auth under",
		"--client-cert-auth: true":                                    "write client-cert-auth under",
		"ETCD_CLIENT_CERT_AUTH: true":                                 "write client-cert-auth under",
		"  client-cert-auht: true":                                    "did you mean client-cert-auth?",
		"  require-certificates: true":                                "client-transport-security.require-certificates: unknown key",
		"  tls-min-version: TLS1.3":                                   "write tls-min-version at the top level",
		"  peer-client-cert-auth: true":                               "write peer-client-cert-auth at the top level",
		"allowed-cn: [a]":                                             "write allowed-cn under",
		"tls-min-verison: TLS1.3":                                     "write tls-min-version at the top level",
		"peer-transport-securty: {auto-tls: true}":                    "write peer-transport-security at the top level",
		"tls: {client: {client-cert-auth: true}}":                     "tls.client.client-cert-auth: unknown key",
		"socket-options: {client-cert-auth: true}":                    "socket-options.client-cert-auth: unknown key",
		"client-cert-auth: true\nclient-cert-auth: false":             "client-cert-auth: the file has this key twice",
		"client-transport-security: {auto-tls: true}":                 "client-transport-security: the file has this key twice",
		"---\nclient-cert-auth: true":                                 "client-cert-auth: only the first YAML document is read",
		"discovery-config: {client: {cacert: a.crt}}":                 "or discovery-cacert",
		"discovery-config: {client: {secure: {ca: a.crt}}}":           "discovery-config.client.secure.ca: unknown key",
	} {
		if _, _, err := Load(fromFile(t, withCertificate+text)); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%q: got error %v, want %q", text, err, says)
		}
	}
}

// TestSecurityKeysInTemplate checks that an unknown key may hold settings that an alias puts into effect.
func TestSecurityKeysInTemplate(t *testing.T) {
	const template = "x-tls: &tls {cert-file: a, key-file: b}\n"
	for _, use := range []string{"client-transport-security: *tls", "client-transport-security:\n  <<: *tls\n", "client-transport-security: {<<: [*tls]}"} {
		if o, _, err := Parse(fromFile(t, template+use)); err != nil || o.ClientTLS.KeyFile != "b" {
			t.Errorf("%q: got key file %q and error %v", use, o.ClientTLS.KeyFile, err)
		}
	}
}

// TestSecurityBesideFile checks that a file does not silently cancel a flag or a variable that keeps clients out.
func TestSecurityBesideFile(t *testing.T) {
	for _, c := range []struct{ file, args, environ, says string }{
		{args: "--client-cert-auth", says: "--client-cert-auth has no effect"},
		{environ: "ETCD_TRUSTED_CA_FILE=ca.crt", says: "ETCD_TRUSTED_CA_FILE has no effect"},
		{environ: "ETCD_PEER_CLIENT_CERT_AUTH=1", says: "set peer-client-cert-auth in "},
		{file: "  trusted-ca-file: ca.crt", args: "--client-crl-file=a.crl", says: "--client-crl-file has no effect"},
		{environ: "ETCD_CLIENT_CERT_AUTH=false ETCD_TRUSTED_CA_FILE= ETCD_AUTO_TLS=true"},
		{file: "  trusted-ca-file: ca.crt", args: "--client-cert-auth --trusted-ca-file=./ca.crt"},
	} {
		in := fromFile(t, withCertificate+c.file)
		in.Args, in.Environ = append(in.Args, strings.Fields(c.args)...), strings.Fields(c.environ)
		if _, _, err := Load(in); (err != nil) != (c.says != "") || err != nil && !strings.Contains(err.Error(), c.says) {
			t.Errorf("%+v: got error %v", c, err)
		}
	}
}
