package httpapi

import (
	"crypto/x509"
	"encoding/json"
	"net/http"
	"slices"
	"strings"

	"github.com/gorilla/websocket"
	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
)

// A certificate's name never logs a JSON client in, because the gateway's own connection to the gRPC server has no certificate. This
// file only tells that to a client that seems to expect otherwise. The gRPC server checks the tokens.

// reliesOnCertificateName reports whether a request has nothing but the name in its certificate to log in with.
func (a *API) reliesOnCertificateName(r *http.Request) bool {
	if r.TLS == nil || !strings.HasPrefix(r.URL.Path, "/v3/") || r.URL.Path == "/v3/auth/authenticate" || hasToken(r) {
		return false
	}
	named := func(chain []*x509.Certificate) bool { return len(chain) > 0 && chain[0].Subject.CommonName != "" }
	return slices.ContainsFunc(r.TLS.VerifiedChains, named) && a.o.RejectCertificateName != nil && a.o.RejectCertificateName()
}

// hasToken reports whether a request has a token in one of the places from which it reaches the gRPC server.
func hasToken(r *http.Request) bool {
	if token, _ := bearer(r); token != "" && websocket.IsWebSocketUpgrade(r) {
		return true
	}
	return slices.ContainsFunc([]string{
		"Authorization",
		runtime.MetadataHeaderPrefix + rpctypes.TokenFieldNameGRPC,
		runtime.MetadataHeaderPrefix + rpctypes.TokenFieldNameSwagger,
	}, func(header string) bool { return r.Header.Get(header) != "" })
}

// refuseCertificateName responds with the error of every request without a login, and adds etcd's explanation. Patroni logs in only
// after that error, which it reads from the field "error" or "message", depending on its version.
func refuseCertificateName(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusBadRequest)
	_ = json.NewEncoder(w).Encode(map[string]any{
		"code": codes.InvalidArgument, "error": rpctypes.ErrUserEmpty.Error(), "message": rpctypes.ErrUserEmpty.Error(),
		"hint": "CommonName of client sending a request against gateway will be ignored and not used as expected. " +
			"Get a token from /v3/auth/authenticate, and send it in the header Authorization",
	})
}
