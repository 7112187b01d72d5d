// Package pemfile reads certificates, keys and revocation lists.
//
// It tolerates text around PEM blocks, any line ending, indentation, a byte-order mark and UTF-16. It also accepts files joined
// without a newline, OpenSSL's TRUSTED CERTIFICATE, and unrelated blocks. The error for an unusable file says what the file
// contains and how to convert the file. Errors and logs never contain key material.
//
// A File is read once, so its content cannot change between check and use. The package has no state.
package pemfile
