package postgres

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/testlog"
)

// The driver names the parameters that it ignores or refuses, without their values.
func TestUnsupportedParameters(t *testing.T) {
	var log testlog.Log
	o := place(t)
	o.Logger = slog.New(slog.NewTextHandler(&log, nil))
	o.URL += "&keepalives_idle=30&gssencmode=prefer&sslcompression=0&oauth_client_secret=xyzzy"
	put(t, open(t, o), 1)
	if got := log.String(); !strings.Contains(got, "[gssencmode oauth_client_secret]") || strings.Contains(got, "xyzzy") {
		t.Errorf("got the log %s, want a warning with two names", got)
	}
	o.URL += "&gssencmode=require"
	if _, err := Open(t.Context(), o); err == nil || !strings.Contains(err.Error(), "GSSAPI encryption is not supported") {
		t.Errorf("got %v, want a refusal of gssencmode", err)
	}
}
