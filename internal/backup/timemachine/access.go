package timemachine

import (
	"fmt"
	"net"
	"net/url"
	"strings"
)

// reach says who can connect to an address.
type reach int

const (
	owner    reach = iota // a socket file with mode 0600
	machine               // loopback, or an abstract socket, which has no permissions
	anywhere              // any other address
)

func reachOf(u url.URL) reach {
	switch unix := strings.HasPrefix(u.Scheme, "unix"); {
	case unix && strings.HasPrefix(u.Opaque+u.Host+u.Path, "@"):
		return machine
	case unix:
		return owner
	case u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback():
		return machine
	}
	return anywhere
}

func secure(u url.URL) bool { return u.Scheme == "https" || u.Scheme == "unixs" }

// Access says how clients are admitted.
type Access struct {
	// Login is set if the authentication of the past is enforced. That is so unless only the owner can connect.
	Login bool
	// Lifted is set if the past had authentication on, and this server asks for no login.
	Lifted bool
	// Open lists the URLs at which every user of this machine can read everything.
	Open []string
	// Plain lists the URLs at which passwords and data cross the network without TLS.
	Plain []string
}

// access decides how clients are admitted. It refuses a URL at which other machines could read the backup without a login or
// a client certificate. The argument says whether the past had authentication on.
func (o *Options) access(authEnabled bool) (a Access, err error) {
	for _, u := range o.URLs {
		a.Login = a.Login || authEnabled && reachOf(u) != owner
	}
	a.Lifted = authEnabled && !a.Login
	for _, u := range o.URLs {
		// --client-cert-auth alone does not count: it admits the certificates of every public authority.
		certified := secure(u) && o.TLS.TrustedCAFile != ""
		switch r := reachOf(u); {
		case r == owner || certified:
		case r == machine && !a.Login:
			a.Open = append(a.Open, u.String())
		case r == anywhere && !a.Login:
			return a, fmt.Errorf("other machines could read everything at %s, because the store had authentication off at that moment: "+
				"listen on 127.0.0.1, or demand client certificates with an https URL, --cert-file, --key-file and --trusted-ca-file", u.String())
		case r == anywhere && !secure(u):
			a.Plain = append(a.Plain, u.String())
		}
	}
	return a, nil
}
