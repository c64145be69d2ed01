/* Requests a page from the host in its argument. Debian has no program that uses musl's resolver. */
#include <netdb.h>
#include <string.h>
#include <unistd.h>

int main(int count, char **arguments)
{
	static const char request[] = "GET / HTTP/1.0\r\n\r\n";
	struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *next;
	char response[256] = "";

	if (count != 2 || getaddrinfo(arguments[1], "80", &hints, &next))
		return 1;
	for (; next; next = next->ai_next) {
		int fd = socket(next->ai_family, SOCK_STREAM, 0);

		if (!connect(fd, next->ai_addr, next->ai_addrlen))
			return write(fd, request, strlen(request)) < 0 ||
			       read(fd, response, sizeof(response) - 1) < 0 || !strstr(response, " 200 ");
		close(fd);
	}
	return 1;
}
