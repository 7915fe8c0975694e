// Command main makes an HTTPS request with Go's default settings for each line "URL NAME CA_FILE" of its input.
// It prints one line for each: "ok", or the error.
package main

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"
)

func request(url, name, caFile string) error {
	pem, err := os.ReadFile(caFile)
	if err != nil {
		return err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots, ServerName: name}}
	response, err := (&http.Client{Transport: transport, Timeout: time.Minute}).Get(url)
	if err != nil {
		return err
	}
	return response.Body.Close()
}

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		fields := strings.Fields(lines.Text())
		if err := request(fields[0], fields[1], fields[2]); err != nil {
			fmt.Println(err)
		} else {
			fmt.Println("ok")
		}
	}
}
