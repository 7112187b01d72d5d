package admin

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// allFields names the settings of a store.
var allFields = []string{"client-ca", "client-name", "server-name", "server-cert-file", "server-key-file", "quota"}

// withSettings returns a copy of an entry with the named settings.
func withSettings(e *catalog.Entry, from *adminpb.StoreSettings, fields []string) (*catalog.Entry, error) {
	e = edited(e)
	for _, field := range fields {
		switch field {
		case "client-ca":
			e.ClientCA = from.GetClientCa()
		case "client-name":
			e.ClientNames = slices.Sorted(slices.Values(from.GetClientNames()))
		case "server-name":
			e.ServerNames = slices.Sorted(slices.Values(from.GetServerNames()))
		case "server-cert-file":
			e.ServerCert = from.GetServerCert()
		case "server-key-file":
			e.ServerKey = from.GetServerKey()
		case "quota":
			e.Quota = from.GetQuota()
		default:
			return nil, invalid(fmt.Errorf("this host does not know the setting %.80q: it has %s", field, strings.Join(allFields, ", ")))
		}
	}
	if from != nil && len(from.ProtoReflect().GetUnknown()) > 0 {
		return nil, invalid(errors.New("the request has a setting that this host does not know: upgrade the host"))
	}
	return e, nil
}

// differences describes the settings in which two entries differ. It shows no key.
func differences(old, next *catalog.Entry) (list []string) {
	add := func(flag string, differs bool, was, is any) {
		if differs {
			list = append(list, fmt.Sprintf("--%s from %v to %v", flag, was, is))
		}
	}
	quoted := func(names []string) string { return fmt.Sprintf("%q", names) }
	add("client-ca", old.ClientCA != next.ClientCA, briefly(old.ClientCA), briefly(next.ClientCA))
	add("client-name", !slices.Equal(old.ClientNames, next.ClientNames), quoted(old.ClientNames), quoted(next.ClientNames))
	add("server-name", !slices.Equal(old.ServerNames, next.ServerNames), quoted(old.ServerNames), quoted(next.ServerNames))
	add("server-cert-file", old.ServerCert != next.ServerCert, briefly(old.ServerCert), briefly(next.ServerCert))
	add("quota", old.Quota != next.Quota, old.Quota, next.Quota)
	if old.ServerKey != next.ServerKey {
		list = append(list, "--server-key-file")
	}
	return list
}

// briefly names the certificates in a text by their subjects and the beginnings of their hashes.
func briefly(text string) string {
	var list []string
	for _, c := range certificates(text) {
		list = append(list, fmt.Sprintf("%q (%.12s)", c.Subject, c.Sha256))
	}
	return "[" + strings.Join(list, " ") + "]"
}

// check returns an error if next cannot take the place of old.
func (s *Service) check(old, next *catalog.Entry, all *catalog.Listing, now time.Time) error {
	if err := catalog.Check(next, all, s.host.Trust()); err != nil {
		return invalid(err)
	}
	current := func(c *adminpb.StoreCertificate) bool { return c.Expires >= now.Unix() }
	if next.ClientCA != old.ClientCA && next.ClientCA != "" && !slices.ContainsFunc(certificates(next.ClientCA), current) {
		return invalid(errors.New("every certificate in --client-ca has expired: renew the CA"))
	}
	if chain := certificates(next.ServerCert); next.ServerCert != old.ServerCert && len(chain) > 0 && !current(chain[0]) {
		return invalid(errors.New("the certificate in --server-cert-file has expired: renew it"))
	}
	return nil
}
