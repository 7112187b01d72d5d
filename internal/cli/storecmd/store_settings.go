package storecmd

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/flaggroup"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// maxPEMFile bounds a file of certificates before it is read. The host's limit for the certificates themselves is lower.
const maxPEMFile = 1 << 20

// storeSettings holds the flags that "keelson store create" and "keelson store set" share.
type storeSettings struct {
	clientNames, serverNames  []string
	caFile, certFile, keyFile string
	quota                     int64
	removed                   []string // the values of --unset
}

// errEmptySetting refuses a value that probably comes from a shell variable that is not set. Ignoring it could admit more clients.
var errEmptySetting = errors.New("it is empty. Leave the flag out, or remove the setting with 'keelson store set --unset'")

func (s *storeSettings) Define(f *command.Flags) {
	name := func(to *[]string) func(string) error {
		return func(value string) error {
			if *to = append(*to, value); value == "" {
				return errEmptySetting
			}
			return nil
		}
	}
	file := func(to *string) func(string) error {
		return func(value string) error {
			if *to != "" {
				return errors.New("the flag is given twice. Put all certificates into one file")
			}
			if *to = value; value == "" {
				return errEmptySetting
			}
			return nil
		}
	}
	f.Own("--client-name CN", "admit only certificates with this common name. May be repeated", func(value string) error {
		if strings.HasPrefix(strings.ToUpper(strings.NewReplacer("/", "", " ", "").Replace(value)), "CN=") {
			return errors.New("give the name alone, without CN=")
		}
		return name(&s.clientNames)(value)
	})
	f.Own("--client-ca FILE", "the CAs that sign the store's client certificates; the host's --trusted-ca-file if not given", file(&s.caFile))
	f.Own("--quota SIZE", "the store's --quota-backend-bytes, such as 400MB; the host's quota if not given", s.setQuota)
	f.Own("--server-name NAME", "a DNS name for which the host presents the store's own server certificate (SNI). It grants no access. May be repeated", name(&s.serverNames))
	f.Own("--server-cert-file FILE", "the server certificate for --server-name, with its intermediates", file(&s.certFile))
	f.Own("--server-key-file FILE", "the key of that certificate. The hosts keep it in their catalog of stores", file(&s.keyFile))
}

// unset takes a value of --unset.
func (s *storeSettings) unset(value string) error {
	for name := range strings.SplitSeq(value, ",") {
		switch name = strings.TrimPrefix(strings.TrimSpace(name), "--"); name {
		case "client-name", "client-ca", "quota":
			s.removed = append(s.removed, name)
		case "server-name":
			s.removed = append(s.removed, name, "server-cert-file", "server-key-file")
		default:
			return errors.New("it must be client-name, client-ca, quota or server-name")
		}
	}
	return nil
}

// fields returns the settings that "keelson store set" changes.
func (s *storeSettings) fields(f *command.Flags) (fields []string, _ error) {
	for _, name := range []string{"client-name", "client-ca", "quota", "server-name", "server-cert-file", "server-key-file"} {
		switch removed := slices.Contains(s.removed, name); {
		case removed && f.Given(name):
			return nil, command.UsageError("--%s is both given and removed by --unset", name)
		case removed || f.Given(name):
			fields = append(fields, name)
		}
	}
	if fields == nil {
		return nil, command.UsageError("give a setting to change, such as --quota or --client-name")
	}
	return fields, nil
}

// read reads the files, and returns the settings with plain PEM. So the same certificate is the same setting, however it was saved.
func (s *storeSettings) read() (*adminpb.StoreSettings, error) {
	out := &adminpb.StoreSettings{ClientNames: s.clientNames, Quota: s.quota}
	for _, name := range s.serverNames {
		out.ServerNames = append(out.ServerNames, strings.ToLower(strings.TrimSuffix(name, ".")))
	}
	if (s.certFile == "") != (s.keyFile == "") {
		return nil, command.UsageError("--server-cert-file and --server-key-file must be given together")
	}
	if s.caFile != "" {
		file, err := readSmallPEM(s.caFile)
		var certs []*x509.Certificate
		if err == nil {
			certs, err = file.Certificates(x509.ExtKeyUsageClientAuth)
		}
		if err != nil {
			return nil, fmt.Errorf("--client-ca: %w", err)
		}
		for _, cert := range certs {
			out.ClientCa += asPEM("CERTIFICATE", cert.Raw)
		}
	}
	if s.certFile != "" {
		if err := s.readKeyPair(out); err != nil {
			return nil, fmt.Errorf("--server-cert-file and --server-key-file: %w", err)
		}
	}
	return out, nil
}

func (s *storeSettings) readKeyPair(out *adminpb.StoreSettings) error {
	cert, err := readSmallPEM(s.certFile)
	key := cert
	if err == nil && s.keyFile != s.certFile {
		key, err = readSmallPEM(s.keyFile)
	}
	if err != nil {
		return err
	}
	pair, err := pemfile.KeyPair(cert, key)
	if err != nil {
		return err
	}
	for _, der := range pair.Certificate {
		out.ServerCert += asPEM("CERTIFICATE", der)
	}
	der, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	out.ServerKey = asPEM("PRIVATE KEY", der)
	return err
}

// readSmallPEM reads a file that is small enough for the catalog.
func readSmallPEM(path string) (*pemfile.File, error) {
	if info, err := os.Stat(path); err == nil && info.Size() > maxPEMFile {
		return nil, fmt.Errorf("%s is larger than 1 MiB: give a file with only certificates or a key, in PEM", path)
	}
	return pemfile.Read(path)
}

func asPEM(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

// minStoreQuota catches a size without its unit. An empty store already takes a good part of it.
const minStoreQuota = 1_000_000

func (s *storeSettings) setQuota(text string) (err error) {
	if s.quota, err = flaggroup.ParseLimitSize(strings.TrimSpace(text)); err == nil && s.quota < minStoreQuota {
		return errors.New("give at least 1MB, with the unit. A store without --quota has the host's, and so does one after 'keelson store set --unset quota'")
	}
	return err
}
