// Package pemfile reads certificates, keys and revocation lists.
//
// It takes what encoding/pem takes, also with a byte order mark. It accepts unrelated blocks, and OpenSSL's TRUSTED CERTIFICATE blocks.
// It refuses a file that is readable only in part. The error for an unusable file says what the file contains and how to convert the file.
// Errors and logs never contain key material.
//
// A File is read once, so its content cannot change between check and use. The package has no state.
package pemfile
