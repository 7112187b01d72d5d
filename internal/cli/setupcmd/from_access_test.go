package setupcmd

import (
	"fmt"
	"testing"

	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// The printed form of such an endpoint is a word, which the client would take for a host's name.
func TestRestoreGetsTheEndpointAsGiven(t *testing.T) {
	const endpoint = "https://user:password@s3.example"
	from := destination.S3("b", "p").With(destination.Access{S3: destination.S3Settings{Endpoint: endpoint, SSE: "AES256"}})
	assert.Equal(t, fmt.Sprint(accessArgs(from, "")), "[--backup-s3-endpoint="+endpoint+"]")
}
