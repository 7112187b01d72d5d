package pemfile

import (
	"crypto/x509"
	"errors"
	"fmt"
)

// DescribeDistrust says why the verification of a certificate has failed. Unlike the error, the text never has the current time.
// So a log can tell a repeated failure from a new one.
func DescribeDistrust(err error) string {
	if unknown, ok := errors.AsType[x509.UnknownAuthorityError](err); ok && unknown.Cert != nil {
		return fmt.Sprintf("it is signed by an unknown CA, %q", unknown.Cert.Issuer)
	}
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
		return fmt.Sprintf("%q has expired, or is not valid yet", invalid.Cert.Subject)
	}
	if name, ok := errors.AsType[x509.HostnameError](err); ok {
		return "it lacks the name " + name.Host
	}
	return err.Error()
}
