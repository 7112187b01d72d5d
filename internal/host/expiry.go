package host

import (
	"crypto/x509"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/node/selfcheck"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// expiry has the two certificates of an entry whose end would shut its clients out. Each may be nil.
type expiry struct{ authority, server *x509.Certificate }

func expiryOf(e *catalog.Entry) (x expiry) {
	byEnd := func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }
	if all := admin.ParseCertificates(e.ClientCA); len(all) > 0 {
		x.authority = slices.MaxFunc(all, byEnd) // after a rotation, the old authority may stay
	}
	if chain := admin.ParseCertificates(e.ServerCert); len(chain) > 0 {
		x.server = slices.MinFunc(chain, byEnd)
	}
	return x
}

func (x expiry) conditions(store string) []condition.Condition {
	var texts, flags []string
	note := func(cert *x509.Certificate, what string, replace ...string) {
		if cert == nil {
			return
		}
		if text := selfcheck.DescribeExpiry(cert); text != "" {
			texts = append(texts, what+" "+text)
			flags = append(flags, replace...)
		}
	}
	note(x.authority, "the CA of the store's clients", "--client-ca=new-"+store+"-ca.crt")
	note(x.server, "the store's server certificate", admin.ServerFiles(store)...)
	if len(texts) == 0 {
		return nil
	}
	return []condition.Condition{{
		Name: condition.CertificateExpiring, Text: strings.Join(texts, ", and "),
		Plan: remedy.Do(admin.Call("set the renewed files for the store", "set", store, flags...)),
	}}
}

// expiries parses each entry only once.
type expiries struct {
	listing *catalog.Listing
	parsed  map[*catalog.Entry]expiry
}

func (x *expiries) addTo(all byStore, listing *catalog.Listing) {
	if x.listing != listing {
		parsed := map[*catalog.Entry]expiry{}
		for _, e := range listing.Stores {
			if known, ok := x.parsed[e]; ok {
				parsed[e] = known
			} else if e.State != catalog.Deleted {
				parsed[e] = expiryOf(e)
			}
		}
		*x = expiries{listing, parsed}
	}
	for e, ends := range x.parsed {
		all.add(e.Name, ends.conditions(e.Name)...)
	}
}
