package store_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/golang-jwt/jwt/v5"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// Other programs write the claims in other ways. The server takes what etcd takes.
func TestForeignJWT(t *testing.T) {
	secret := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(secret, []byte("secret"), 0o600); err != nil {
		t.Fatal(err)
	}
	address, log := serveWithTranscript(t, "--auth-token=jwt,sign-method=HS256,priv-key="+secret+",tll=1h")
	if len(log.lines("WARN", "unknown JWT options", "tll")) != 1 {
		t.Error("no warning names the option tll")
	}
	nt.Users(t, address, "a")
	ctx, c := nt.Patient(t), nt.ClientAs(t, "", address)
	revision := nt.Must[*clientv3.AuthStatusResponse](t)(c.AuthStatus(ctx)).AuthRevision
	invalid := rpctypes.ErrInvalidAuthToken
	for text, want := range map[string]error{
		`"username":"a","revision":%d.0`:                       nil,
		`"username":"a","revision":%d0e-1`:                     nil,
		`"username":"a","revision":%d,"sub":7`:                 nil,
		`"username":"a","revision":%d,"iss":1,"jti":2,"aud":3`: nil,
		`"username":"a","revision":"%d"`:                       invalid,
		`"username":"a","revision":%de30`:                      invalid,
		`"username":"a","revision":%d,"exp":0`:                 invalid,
		`"username":"a","revision":%d,"exp":"never"`:           invalid,
		`"username":"a","revision":%d,"nbf":99999999999`:       invalid,
		`"username":7,"revision":%d`:                           invalid,
		`"revision":%d`:                                        invalid,
	} {
		var written map[string]json.RawMessage
		if err := json.Unmarshal(fmt.Appendf(nil, "{"+text+"}", revision), &written); err != nil {
			t.Fatal(err)
		}
		claims := jwt.MapClaims{}
		for name, value := range written {
			claims[name] = value
		}
		token := nt.Must[string](t)(jwt.NewWithClaims(jwt.SigningMethodHS256, claims).SignedString([]byte("secret")))
		if err := nt.ReadWith(t, address, token); !errors.Is(err, want) {
			t.Errorf("%s: %v, want %v", text, err, want)
		}
	}
}
