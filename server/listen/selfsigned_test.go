package listen

import (
	"crypto/x509"
	"testing"
	"time"
)

func TestSelfSignedIn1970OutlastsTheCorrection(t *testing.T) {
	der, _, err := selfSigned(nil, 1, time.Unix(30, 0))
	if err != nil {
		t.Fatal(err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	if cert.NotAfter.Before(time.Now()) {
		t.Errorf("the certificate expired at %v", cert.NotAfter)
	}
}
