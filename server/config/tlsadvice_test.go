package config

import (
	"strings"
	"testing"
)

// TestTLSAdvice checks the warnings about unused or ineffective TLS options. Warnings that contain a URL use etcd's wording.
func TestTLSAdvice(t *testing.T) {
	const (
		https     = "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://127.0.0.1:1 --cert-file=a --key-file=b "
		peerHTTPS = "--listen-peer-urls=https://127.0.0.1:2 --peer-cert-file=a --peer-key-file=b "
		ignored   = "while key and cert files are present; ignoring key and cert files: http://localhost:"
		unasked   = "is enabled; ignoring client cert auth for this URL: http://localhost:"
	)
	for _, c := range []struct {
		args string
		want []string
	}{
		{"", nil},
		{"--cert-file=a", []string{"scheme is http or unix " + ignored + "2379"}},
		{"--client-cert-auth", []string{"scheme is http or unix while --client-cert-auth " + unasked + "2379"}},
		{"--cert-file=a --key-file=b --client-cert-auth --trusted-ca-file=c", []string{ignored + "2379", unasked + "2379"}},
		{"--peer-cert-file=a --peer-key-file=b --peer-client-cert-auth", []string{"scheme is HTTP " + ignored + "2380", "scheme is HTTP while --peer-client-cert-auth " + unasked + "2380"}},
		{"--auto-tls --peer-auto-tls " + https + peerHTTPS, []string{"ignoring client auto TLS since certs given", "ignoring peer auto TLS since certs given"}},

		{https + "--client-cert-auth", []string{"no --trusted-ca-file: any certificate that this system trusts lets a client in"}},
		{peerHTTPS + "--peer-client-cert-auth", []string{"no --peer-trusted-ca-file: any certificate that this system trusts lets a peer in"}},
		{"--auto-tls --listen-metrics-urls=https://127.0.0.1:3 --client-cert-auth", []string{unasked + "2379", "no --trusted-ca-file"}},
		{https + "--client-cert-auth --trusted-ca-file=c --client-crl-file=d --client-cert-allowed-hostname=e", nil},
		{https + "--trusted-ca-file=c", nil}, // implies --client-cert-auth
		{peerHTTPS + "--peer-trusted-ca-file=c --peer-crl-file=d --peer-cert-allowed-cn=e", nil},

		{"--client-crl-file=a", []string{"option has no effect: client certificates"}},
		{https + "--client-crl-file=a --client-cert-allowed-hostname=b", []string{"option has no effect: client certificates", "option has no effect: client certificates"}},
		{peerHTTPS + "--peer-cert-allowed-cn=a", []string{"option has no effect: peer certificates"}},
		{"--listen-peer-urls=https://127.0.0.1:2 --peer-auto-tls --peer-client-cert-auth --peer-crl-file=a", []string{"option has no effect: peer certificates"}},
	} {
		_, warnings := load(t, Input{Args: append(strings.Fields(c.args), "--name=n")})
		ok := len(warnings) == len(c.want)
		for i := 0; ok && i < len(c.want); i++ {
			ok = strings.Contains(warnings[i].Text, c.want[i])
		}
		if !ok {
			t.Errorf("%s\n got %q\nwant %q", c.args, warnings, c.want)
		}
	}
}
