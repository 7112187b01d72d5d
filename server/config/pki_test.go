package config

import (
	"strings"
	"testing"
)

// The URLs of a flag are sorted, so one with http always comes first.
func TestPKIDirNeedsAnyClientURLWithTLS(t *testing.T) {
	for urls, works := range map[string]bool{"https://10.0.0.1:2379,http://10.0.0.1:2381": true, "http://10.0.0.1:2381": false} {
		_, _, err := Load(Input{Args: []string{
			"--name=a", "--pki-dir=/pki", "--initial-advertise-peer-urls=https://10.0.0.1:2380", "--listen-client-urls=" + urls, "--advertise-client-urls=" + urls,
		}})
		if works && err != nil || !works && (err == nil || !strings.Contains(err.Error(), "https among --advertise-client-urls")) {
			t.Errorf("%s: got the error %v", urls, err)
		}
	}
}

func TestPKIDirNamesTheOtherSetting(t *testing.T) {
	for flag := range strings.FieldsSeq(`cert-file=a key-file=a auto-tls trusted-ca-file=a client-crl-file=a client-cert-allowed-hostname=a client-cert-file=a
		peer-cert-file=a peer-auto-tls peer-crl-file=a peer-cert-allowed-cn=a peer-cert-allowed-hostname=a peer-skip-client-san-verification peer-client-key-file=a`) {
		const url = "https://10.0.0.1:2379"
		_, _, err := Load(Input{Args: []string{"--name=a", "--pki-dir=/pki", "--listen-client-urls=" + url, "--advertise-client-urls=" + url, "--" + flag}})
		if want := "--" + strings.TrimSuffix(flag, "=a") + " would have no effect"; err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got the error %v, want %s", err, want)
		}
	}
}
