package config

import "slices"

// tlsSide is the TLS configuration of the client listeners or of the peer listeners.
type tlsSide struct {
	tls    TLS
	urls   URLs
	more   URLs   // the metrics URLs; they share the TLS settings, but may be plaintext on purpose
	name   string // "client" or "peer", as in the names of most flags
	prefix string // the prefix of flags such as --auto-tls and --peer-auto-tls: "" or "peer-"
	cn     string // name of the option that sets AllowedCNs
	plain  string // what etcd's warnings call the schemes without TLS, such as "http or unix"
}

// tlsAdvice warns about TLS options that give less protection than their names suggest. It uses etcd's message if there is one.
func (o *Options) tlsAdvice() []Warning {
	var ws []Warning
	for _, s := range []tlsSide{
		{o.ClientTLS, slices.Concat(o.ListenClientURLs, o.ListenClientHTTPURLs), o.ListenMetricsURLs, "client", "", "allowed-cn", "http or unix"},
		{o.PeerTLS, o.ListenPeerURLs, nil, "peer", "peer-", "peer-cert-allowed-cn", "HTTP"},
	} {
		ws = append(ws, s.unused()...)
		ws = append(ws, s.authentication()...)
	}
	return ws
}

// unused warns about TLS options that are set but ignored.
func (s tlsSide) unused() []Warning {
	var ws []Warning
	listen := "listen-" + s.name + "-urls"
	for _, u := range s.urls {
		if secure(u) {
			continue
		}
		if !s.tls.Empty() {
			ws = append(ws, Warning{listen, "scheme is " + s.plain + " while key and cert files are present; ignoring key and cert files: " + u.String()})
		}
		if s.tls.ClientCertAuth {
			ws = append(ws, Warning{listen, "scheme is " + s.plain + " while --" + s.prefix + "client-cert-auth is enabled; ignoring client cert auth for this URL: " + u.String()})
		}
	}
	if s.tls.AutoTLS && !s.tls.Empty() {
		ws = append(ws, Warning{s.prefix + "auto-tls", "ignoring " + s.name + " auto TLS since certs given"})
	}
	return ws
}

// authentication warns if the check of client certificates is less strict than the options suggest.
func (s tlsSide) authentication() []Warning {
	auth, ca := s.prefix+"client-cert-auth", s.prefix+"trusted-ca-file"
	// With self-signed peer certificates, members do not verify each other. So treat that case as TLS without authentication.
	// The server logs this limitation when it creates the certificates.
	selfSigned := s.name == "peer" && s.tls.AutoTLS && s.tls.Empty()
	if slices.ContainsFunc(slices.Concat(s.urls, s.more), secure) && !selfSigned {
		switch {
		case s.tls.TrustedCAFile != "":
			return nil
		case s.tls.ClientCertAuth:
			return []Warning{{auth, "no --" + ca + ": any certificate that this system trusts lets a " + s.name + " in"}}
		}
	}
	var ws []Warning
	for _, option := range []struct {
		flag  string
		given bool
	}{
		{s.name + "-crl-file", s.tls.CRLFile != ""},
		{s.name + "-cert-allowed-hostname", len(s.tls.AllowedHostnames) > 0},
		{s.cn, len(s.tls.AllowedCNs) > 0},
	} {
		if option.given {
			ws = append(ws, Warning{option.flag, "option has no effect: " + s.name + " certificates are verified only over https and with --" + ca})
		}
	}
	return ws
}
