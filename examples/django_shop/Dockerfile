# The image for compose.yaml, which provides the replikv repository as the build context named "replikv".
FROM python:3.15-slim
WORKDIR /app
COPY --from=replikv pyproject.toml README.md LICENSE NOTICE /src/
COPY --from=replikv replikv /src/replikv
COPY requirements.txt ./
RUN pip install --no-cache-dir "/src[cli,django]" -r requirements.txt
# A new volume gets the owner of the directory that it is mounted on.
RUN useradd --uid 1000 --create-home shop && install --directory --owner shop --group shop /var/lib/shop
COPY . .
USER shop
